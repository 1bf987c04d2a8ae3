//! A rehearsal of `deploy/release` with the programs under test.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;
use trainyard_e2e::cluster::{Binary, binary};
use trainyard_e2e::output;

const RELEASE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/release");

#[test]
fn nightly_a_release_has_checksums_licences_and_every_file_that_it_links_to() {
    let directory = TempDir::with_prefix("trainyard-release-").unwrap();
    let out = directory.path().join("out");
    let program = binary(Binary::Command).unwrap();
    let mut release = Command::new("bash");
    // sudo removes cargo from the PATH.
    release.args([
        "-c",
        r#"PATH=$PATH:${1%/*} "$0" --bin "$(dpkg --print-architecture)=${2%/*}" --out "$3""#,
    ]);
    output(
        release
            .args([RELEASE, env!("CARGO")])
            .arg(program)
            .arg(&out),
    )
    .unwrap();
    let shell = |script: &str| {
        output(Command::new("bash").args(["-ec", script]).current_dir(&out)).unwrap()
    };

    let verified = shell("LC_ALL=C sha256sum --check SHA256SUMS");
    for (suffix, count) in [
        (".deb", 4),
        (".rpm", 4),
        (".whl", 1),
        ("-source.tar.gz", 1),
        ("LICENSES", 1),
    ] {
        assert_eq!(
            verified.matches(&format!("{suffix}: OK")).count(),
            count,
            "{verified}"
        );
    }
    shell("for package in */*.deb; do dpkg-deb --extract $package root; done");
    for package in fs::read_dir(out.join("root/usr/share/doc")).unwrap() {
        let licences = fs::read_to_string(package.unwrap().path().join("copyright")).unwrap();
        assert!(licences.contains("\ntokio 1.") && licences.contains("Tokio Contributors"));
    }

    shell(&format!(
        r#"! "$(dirname '{RELEASE}')/book" --check-tools || ls root/usr/share/doc/trainyard/html/searchindex*.js"#
    ));

    let absolute = shell(
        "grep -rhoE 'file:/+usr/[^ #]+' root/usr/lib/systemd root/usr/share/doc/trainyard/deploy",
    );
    let absolute = absolute
        .lines()
        .map(|link| out.join(link.replace("file:", "root")));
    let relative = shell(r"grep -roP --include='*.md' '\]\(\K[^):#]+(?=[)#])' root/usr/share/doc");
    let relative = relative.lines().map(|line| {
        let (page, link) = line.split_once(':').unwrap();
        out.join(Path::new(page).with_file_name(link))
    });
    let missing: Vec<_> = absolute
        .chain(relative)
        .filter(|path| !path.exists())
        .collect();
    assert!(
        missing.is_empty(),
        "add these to lay_manual in deploy/package: {missing:#?}"
    );
}

/// In a repository that has only the scripts. `passes` writes the record of a complete test run.
const RECORDS: &str = r#"
PATH=$PATH:${1%/*}
(cd "${0%/*}/.." && cp --parents deploy/{release,common.sh} tests/{run,steps/release} Cargo.{toml,lock} fuzz/Cargo.lock "$OLDPWD")
git init -q . && git config user.name test && git config user.email test@example.com
commit() { git add -A && git commit -qm change; }
record() { echo "$1 $2 now" >>".git/release-tests/$(git rev-parse HEAD)/record"; }
passes() { for step in $(tests/run release --summary | awk '/did not run$/ && !/^steps/ {print $1}'); do record "$step" passed; done; }
refused() { ! deploy/release 9.0.0+simgpu 2>.git/error && grep -q 'has not passed every test' .git/error; }
commit
refused
passes
record unit failed
refused
record unit passed
tested=$(git rev-parse HEAD)

mkdir docs && echo manual | tee docs/book.css >README.md
sed -i '/^\[workspace.package\]/,/^\[/s/^version = .*/version = "9.0.0+simgpu"/' Cargo.toml
sed -i '/^name = "trainyard/{n;s/.*/version = "9.0.0+simgpu"/}' Cargo.lock fuzz/Cargo.lock
commit
[ "$(tests/run release --check)" = "$tested" ]
for change in 'touch main.rs' 'chmod +x deploy/common.sh' 'echo "[a]" >>Cargo.toml' \
  'sed -i "/^name = .tokio.$/{n;s/1/2/}" Cargo.lock'; do
  eval "$change"
  commit
  refused
  git reset -q --hard HEAD^
done
"#;

#[test]
fn a_release_needs_a_complete_record_of_its_source() {
    let directory = TempDir::with_prefix("trainyard-records-").unwrap();
    let mut bash = Command::new("bash");
    bash.args(["-exc", RECORDS, RELEASE, env!("CARGO")]);
    output(bash.current_dir(&directory)).unwrap();
}
