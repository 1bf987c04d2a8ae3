//! Reads the procedures in `docs/admin/`: the commands below a heading, and the lines that a
//! command prints for other hosts.

use std::fs;
use std::path::Path;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/admin");
/// The pages whose commands the tests run. Each heading that a test looks up is unique among them.
const PAGES: [&str; 6] = [
    "login-nodes.md",
    "install.md",
    "backup-restore.md",
    "nodes.md",
    "upgrade.md",
    "manual-installation.md",
];
const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/package");

/// The text of all [`PAGES`].
pub(crate) struct Page(String);

impl Page {
    pub(crate) fn read() -> Self {
        let read = |page: &str| fs::read_to_string(Path::new(DIRECTORY).join(page)).unwrap();
        Self(PAGES.map(read).concat())
    }

    /// The first block of this language below a title.
    pub(crate) fn block(&self, title: &str, language: &str) -> &str {
        let below = self.0.split_once(&format!("\n## {title}\n"));
        let section = below
            .unwrap_or_else(|| panic!("no title {title:?}"))
            .1
            .split("\n## ")
            .next()
            .unwrap();
        let block = section.split_once(&format!("```{language}\n")).unwrap().1;
        block.split_once("```\n").unwrap().0
    }

    /// What is typed below a title.
    pub(crate) fn commands(&self, title: &str) -> &str {
        self.block(title, "sh")
    }

    /// The line that is typed on another host: `said` must have it as the page shows it.
    pub(crate) fn line_of<'a>(&self, title: &str, said: &'a str) -> &'a str {
        let shown = self.block(title, "text").trim_end();
        let begin = shown.strip_suffix("...").unwrap();
        let mut lines = said.lines().map(str::trim);
        lines
            .find(|line| line.starts_with(begin))
            .unwrap_or_else(|| panic!("{shown:?} is not in\n{said}"))
    }
}

/// Packages the programs under test, as `deploy/package` does.
pub(crate) fn make_packages(out: &Path) {
    let Some(release) = std::env::var_os("TRAINYARD_PACKAGE_DIR") else {
        return make_packages_with(out, &["--format", "deb"]);
    };
    std::fs::create_dir_all(out).unwrap();
    for file in std::fs::read_dir(release).unwrap().map(Result::unwrap) {
        if file.path().extension().is_some_and(|it| it == "deb") {
            std::fs::copy(file.path(), out.join(file.file_name())).unwrap();
        }
    }
}

/// The same with options of `deploy/package`.
pub(crate) fn make_packages_with(out: &Path, options: &[&str]) {
    let program = trainyard_e2e::cluster::binary(trainyard_e2e::cluster::Binary::Command).unwrap();
    let mut package = std::process::Command::new(PACKAGE);
    package.args(options).args(["--profile", "dev", "--bin"]);
    package.arg(program.parent().unwrap()).arg("--out").arg(out);
    trainyard_e2e::output(&mut package).unwrap();
}
