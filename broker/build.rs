//! Tells the linker to put the functions that a node usually runs side by side in a release binary.
//!
//! The kernel maps a program in blocks of 64 KiB. A node runs a quarter of the code, which would be spread over most blocks.
//! `tests/bench/layout` lists those functions in `layout.txt`. An outdated list costs only resident memory.

use std::path::PathBuf;
use std::{env, fs, io};

const LIST: &str = "layout.txt";
/// These linkers cannot extend their own script, as lld and GNU ld can.
const OTHER_LINKERS: [&str; 4] = ["mold", "gold", "wild", "zig"];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={LIST}");
    if is_wanted() {
        let path = PathBuf::from(variable("OUT_DIR")).join("layout.ld");
        fs::write(&path, script(&fs::read_to_string(LIST)?))?;
        println!("cargo::rustc-link-arg-bins=-T{}", path.display());
    }
    Ok(())
}

fn is_wanted() -> bool {
    let linker = ["CARGO_ENCODED_RUSTFLAGS", "RUSTC_LINKER", "MOLD_PATH"].map(variable);
    let is_named = |other: &&str| linker.iter().any(|text| text.contains(other));
    variable("PROFILE") == "release"
        && variable("CARGO_CFG_TARGET_OS") == "linux"
        && variable("CARGO_CFG_TARGET_POINTER_WIDTH") == "64"
        && variable("FLOTTE_LAYOUT") != "0"
        && !OTHER_LINKERS.iter().any(is_named)
}

fn variable(name: &str) -> String {
    println!("cargo::rerun-if-env-changed={name}");
    env::var(name).unwrap_or_default()
}

/// A line of the list has the start of a symbol. If only some instances of a generic function run, their hashes follow. Hashes
/// change with the compiler, the target and the dependencies, so the other instances come next, before the unused code.
fn script(list: &str) -> String {
    let rule = |start: &str| format!("*(.text.{start}* .text.unlikely.{start}*)\n");
    let (mut used, mut related) = (String::new(), String::new());
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        match line.split_once(' ') {
            None => used += &rule(line),
            Some((start, hashes)) => {
                used.extend(
                    hashes
                        .split(' ')
                        .map(|hash| rule(&format!("{start}{hash}"))),
                );
                related += &rule(start);
            }
        }
    }
    let startup = "*crt*.o(.text) *(.text.startup .text.startup.*)";
    format!("SECTIONS {{ .text.used : {{\n{startup}\n{used}{related}}} }} INSERT BEFORE .text;\n")
}
