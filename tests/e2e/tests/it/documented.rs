//! What the documentation prints is true: every job file of `docs/user/frameworks.md` with the
//! output that is printed below it, and every command of Trainyard's programs.

mod first_pages;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use trainyard_e2e::cluster::{
    Binary, CLUSTER, Cluster, EXPERIMENT, WORKSPACE, binary, in_experiment,
};
use trainyard_e2e::output;

/// The image that the page names.
const IMAGE: &str = "docker.io/library/documented:1";

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

/// A fenced block of a page.
struct Block {
    language: String,
    text: String,
}

fn blocks(page: &str) -> Vec<Block> {
    let mut found: Vec<Block> = Vec::new();
    let mut open = false;
    for line in page.lines() {
        match (line.strip_prefix("```"), open) {
            (Some(_), true) => open = false,
            (Some(language), false) => {
                open = true;
                let language = language.to_owned();
                found.push(Block {
                    language,
                    text: String::new(),
                });
            }
            (None, true) => {
                let block = found.last_mut().unwrap();
                block.text.push_str(line);
                block.text.push('\n');
            }
            (None, false) => {}
        }
    }
    found
}

/// The scripts of the page, and stand-ins for the programs of CNTK and Caffe.
fn write_scripts(scripts: &Path, programs: &Path) {
    let data = repository("tests/data/frameworks");
    fs::copy(data.join("standin.py"), scripts.join("train.py")).unwrap();
    fs::copy(data.join("torch_sum.py"), scripts.join("torch_sum.py")).unwrap();
    for (program, file) in [("cntk", "net.cntk"), ("caffe", "solver.prototxt")] {
        fs::write(scripts.join(file), "").unwrap();
        // `configFile=PATH ARGUMENTS` or `train --solver=PATH ARGUMENTS`.
        let text = format!(
            "#!/bin/bash\n[ \"$1\" != train ] || shift\nfile=${{1#*=}}\n[ -r \"$file\" ] || exit 9\nshift\n\
             echo \"{program} on $TRAINYARD_NODE: ${{file##*/}} $*\"\n"
        );
        let path = programs.join(program);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
    }
}

/// What the tasks of a job wrote.
fn said(cluster: &Cluster, name: &str, stream: &str) -> String {
    let job = cluster.show(name).unwrap();
    let nodes = job["attempts"][0]["nodes"].as_array().unwrap().clone();
    let files = nodes
        .iter()
        .flat_map(|node| node["status"]["files"].as_array().unwrap().clone());
    let files = files.filter_map(|file| Some(file.as_str()?.to_owned()));
    files
        .filter(|file| file.starts_with(stream))
        .map(|file| cluster.log(name, &file).unwrap())
        .collect()
}

#[test]
fn every_job_file_on_frameworks_runs_as_it_is_printed() {
    let page = [
        "tests/data/frameworks/older-toolkits.txt",
        "docs/user/frameworks.md",
        "docs/user/containers.md",
    ]
    .map(|path| fs::read_to_string(repository(path)).unwrap())
    .concat();
    // Commands for people stand between the job files.
    let blocks = blocks(&page).into_iter();
    let mut blocks = blocks.filter(|block| block.language != "sh");
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    let scripts = cluster.open_folder("scripts").unwrap();
    write_scripts(&scripts, &cluster.folder().join("bin"));
    let logs = cluster.open_folder("logs").unwrap();
    let mut make = Command::new(repository("tests/data/frameworks/make-image"));
    let tools = [
        "/bin/bash",
        "/bin/sh",
        "/bin/cat",
        "/usr/bin/env",
        "/usr/bin/mpirun",
    ];
    make.arg(IMAGE).args(tools).arg("--");
    output(make.args(["openmpi-bin", "openmpi-common", "libopenmpi3", "libpmix2"])).unwrap();

    let share = |name: &str, folder: &Path| format!("{name}=hostPath:{}", folder.display());
    let scripts_path = scripts.display().to_string();
    let (logs, scripts) = (share("logs", &logs), share("scripts", &scripts));
    let bound = ["--bind-storage", &logs, "--bind-storage", &scripts];
    cluster
        .command([&["workspace", "create", "-n", WORKSPACE], &bound[..]].concat())
        .unwrap();
    let file = cluster
        .write("cluster.yaml", &blocks.next().unwrap().text)
        .unwrap();
    cluster
        .command([
            "cluster", "create", "-w", WORKSPACE, "-n", CLUSTER, "-f", &file,
        ])
        .unwrap();
    cluster
        .command(["experiment", "create", "-w", WORKSPACE, "-n", EXPERIMENT])
        .unwrap();

    let mut jobs = 0;
    while let Some(job) = blocks.next() {
        assert_eq!(job.language, "yaml", "{}", job.text);
        let printed = blocks.next().unwrap();
        assert_eq!(printed.language, "text", "{}", job.text);
        jobs += 1;
        let name = format!("job-{jobs}");
        let text = job.text.replace("/srv/scripts", &scripts_path);
        let file = cluster.write(&format!("{name}.yaml"), &text).unwrap();
        let rest = ["-n", &name, "-c", CLUSTER, "-f", &file];
        cluster
            .command(in_experiment(&["job", "create"], &rest))
            .unwrap();
        let status = cluster.wait(&name).unwrap();
        let (stdout, stderr) = (
            said(&cluster, &name, "stdout"),
            said(&cluster, &name, "stderr"),
        );
        // The cause first: a shortened log keeps only the beginning.
        let errors = &cluster.show(&name).unwrap()["executionInfo"]["errors"];
        assert_eq!(status, 0, "{errors}\n{stderr}\n{stdout}\n{}", job.text);
        for line in printed.text.lines() {
            assert!(
                stdout.lines().any(|said| said == line),
                "{}\n{line:?} is missing in\n{stdout}",
                job.text
            );
        }
    }
    assert_eq!(jobs, 11);
    output(Command::new("podman").args(["image", "rm", "--force", IMAGE])).unwrap();
}

/// The words of the commands in a line of shell, without comments and redirections.
fn commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = vec![Vec::new()];
    let (mut word, mut quote) = (None::<String>, None);
    for c in line.chars().chain(['\n']) {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (Some(_), c) => word.get_or_insert_default().push(c),
            (None, '\'' | '"') => {
                word.get_or_insert_default();
                quote = Some(c);
            }
            (None, '#') if word.is_none() => break,
            (None, ' ' | ';' | '&' | '|' | '>' | '\n') => {
                commands.last_mut().unwrap().extend(word.take());
                match c {
                    ' ' | '\n' => {}
                    '>' => break,
                    _ => commands.push(Vec::new()),
                }
            }
            (None, c) => word.get_or_insert_default().push(c),
        }
    }
    commands.last_mut().unwrap().extend(word);
    commands
}

/// The Markdown files in a directory and in all directories below it.
fn markdown_files(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(markdown_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// The `trainyard` commands that a page has between backticks, one per line.
fn inline_commands(page: &str) -> String {
    let quoted = page.split('`').skip(1).step_by(2);
    let lines: Vec<&str> = quoted
        .filter(|text| text.starts_with("trainyard "))
        .collect();
    lines.join("\n")
}

#[test]
fn every_printed_command_is_one() {
    let mut pages = vec![repository("README.md")];
    pages.extend(markdown_files(&repository("docs")));
    let mut count = 0;
    for path in pages {
        let page = fs::read_to_string(&path).unwrap();
        let blocks = blocks(&page).into_iter();
        let shell = blocks.filter(|block| matches!(&*block.language, "sh" | ""));
        let mut text: String = shell.map(|block| block.text).collect();
        if path.ends_with("cheat-sheet.md") {
            text.push_str(&inline_commands(&page));
        }
        for words in text.replace("\\\n", "").lines().flat_map(commands) {
            let program = match words.first().map(String::as_str) {
                Some("trainyard") => Binary::Command,
                Some("trainyard-scheduler") => Binary::Scheduler,
                Some("trainyard-agent") => Binary::Agent,
                Some(_) | None => continue,
            };
            // With `--help` nothing is done, but a verb or a flag that does not exist is refused.
            // What stands behind `--` is another program's.
            let own = words[1..].split(|word| word == "--").next().unwrap();
            let mut command = Command::new(binary(program).unwrap());
            let output = command.args(own).arg("--help").output().unwrap();
            let refused = String::from_utf8(output.stderr).unwrap();
            assert_eq!(refused, "", "{}: {}", path.display(), words.join(" "));
            count += 1;
        }
    }
    assert!(count > 50, "{count}");
}
