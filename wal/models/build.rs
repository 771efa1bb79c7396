//! Sets `cfg(models)`, which makes the log use loom's synchronization types.

fn main() {
    println!("cargo::rustc-check-cfg=cfg(models)");
    println!("cargo::rustc-cfg=models");
}
