//! Python with the packages that a requirements file names, in a virtual environment below the build
//! directory.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::Mutex;

/// Names an interpreter to use instead of the first `python3` in the path.
const INTERPRETER: &str = "EVENKEEL_PYTHON";

/// The environment's interpreter. The environment is made if it does not exist or contains something else.
fn make(requirements: &str) -> Result<PathBuf, String> {
    let scratch = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let made = scratch.join(format!("python-{}", requirements.trim_end_matches(".txt")));
    let wanted = std::fs::read(file(requirements)).map_err(|error| error.to_string())?;
    let python = made.join("bin/python");
    if std::fs::read(made.join("requirements.txt")).is_ok_and(|has| has == wanted) && python.exists() {
        return Ok(python);
    }
    // It is complete before it gets its name, so a run that was cut short leaves nothing that looks finished.
    let growing =
        tempfile::Builder::new().prefix("python-").tempdir_in(scratch).map_err(|e| e.to_string())?;
    let interpreter = std::env::var(INTERPRETER).unwrap_or_else(|_| "python3".to_owned());
    run(Command::new(interpreter).args(["-m", "venv"]).arg(growing.path()))?;
    run(Command::new(growing.path().join("bin/python"))
        .args([
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "--no-input",
            "--requirement",
        ])
        .arg(file(requirements)))?;
    std::fs::write(growing.path().join("requirements.txt"), wanted).map_err(|error| error.to_string())?;
    if made.exists() {
        std::fs::remove_dir_all(&made).map_err(|error| error.to_string())?;
    }
    std::fs::rename(growing.keep(), &made).map_err(|error| error.to_string())?;
    Ok(python)
}

/// Runs a command. If it fails, the error has its output.
pub fn run(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let said =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?}: {}: {said}", output.status))
}

/// A file of this suite.
pub fn file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/interfaces").join(name)
}

/// The interpreter with the packages of `requirements.txt`.
pub fn python() -> PathBuf {
    python_with("requirements.txt")
}

/// The interpreter with the packages that this file names. Fails the test if there is none, or if PyPI cannot
/// be reached.
pub fn python_with(requirements: &str) -> PathBuf {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _making = ONE_AT_A_TIME.lock();
    make(requirements).unwrap_or_else(|error| {
        panic!("this test needs Python 3.15 or newer with venv, and pip must reach PyPI: {error}")
    })
}
