//! Builds Lua 5.1 with the change in `src/full_hash.h`.

use std::env;

fn main() {
    // The `lua-src` crate has no way to add a definition, but its compiler driver reads `CFLAGS`.
    let directory = env::var("OUT_DIR").expect("Cargo sets it");
    std::fs::write(format!("{directory}/full_hash.h"), include_str!("src/full_hash.h"))
        .expect("the build directory is writable");
    env::set_current_dir(&directory).expect("the build directory exists");
    let flags = env::var("CFLAGS").unwrap_or_default() + " -I. -DLUA_USER_H=<full_hash.h>";
    #[expect(unsafe_code, reason = "there is no other way to pass the flags")]
    // SAFETY: The build script has not started any thread.
    unsafe {
        env::set_var("CFLAGS", flags);
    }
    let lua = lua_src::Build::new().build(lua_src::Lua51);

    // `mlua` comes later on the linker's command line, so the linker must keep what it will need.
    println!("cargo::rustc-link-search=native={}", lua.lib_dir().display());
    println!("cargo::rustc-link-lib=static:+whole-archive=lua5.1");
    println!("cargo::rerun-if-changed=build.rs");
}
