//! The `evenkeel` binary. All its code is in the library `evenkeel_cli`.

use std::process::ExitCode;

/// See the workspace's Cargo.toml for why.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    evenkeel_cli::main()
}
