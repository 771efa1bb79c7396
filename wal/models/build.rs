//! The log is compiled for models.

fn main() {
    println!("cargo::rustc-check-cfg=cfg(models, strandline_portable)");
    println!("cargo::rustc-cfg=models");
}
