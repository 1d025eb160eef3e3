//! Makes the linker wrap a function of glibc, and finds the commit of the sources.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");

    // A static glibc cannot load the modules that its `getaddrinfo` needs. src/rpc/nss.rs replaces
    // it.
    let is_static =
        env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|features| features.contains("crt-static"));
    if is_static && env::var("CARGO_CFG_TARGET_ENV")? == "gnu" {
        println!("cargo:rustc-link-arg=-Wl,--wrap=getaddrinfo");
    }

    println!("cargo:rustc-env=COMMIT={}", commit().as_deref().unwrap_or("unknown"));
    println!("cargo:rustc-env=OPT_LEVEL={}", env::var("OPT_LEVEL")?);
    Ok(())
}

/// Returns the commit of a packaged crate, or of a release build. Other builds return `None`,
/// because each new commit would otherwise make cargo compile the crate again.
fn commit() -> Option<String> {
    // Unpacked sources may lie within another project's repository, whose commit git would report.
    if !Path::new(".git").exists() {
        let info = fs::read_to_string(".cargo_vcs_info.json").ok()?;
        return info.split('"').skip_while(|word| *word != "sha1").nth(2).map(str::to_owned);
    }
    if env::var("PROFILE").ok()? != "release" {
        return None;
    }
    for name in ["HEAD", "logs/HEAD", &rev_parse(&["--symbolic-full-name", "HEAD"])?] {
        // Cargo would count a missing file as changed in each build.
        if let Some(path) = rev_parse(&["--git-path", name]).filter(|path| Path::new(path).exists())
        {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
