//! The program `trainyard`: calls the library and returns its exit status.

use std::process::ExitCode;

fn main() -> ExitCode {
    trainyard_cli::main()
}
