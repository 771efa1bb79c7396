//! The binary `strandline`.
//!
//! Its code is in a library, which Cargo compiles beside the server. A binary has to wait until all
//! of its dependencies are complete.

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    strandline_cli::run()
}
