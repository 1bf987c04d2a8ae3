//! Parsing with a small table of options.

use super::*;

const OPTIONS: &[Opt] = &[
    Opt::value("nodes", "N")
        .short('N')
        .env(&["NODES"])
        .works("Nodes"),
    Opt::value("nodelist", "NAMES").works("Names"),
    Opt::value("mem", "SIZE").works("Memory"),
    Opt::value("mem-per-cpu", "SIZE").works("Memory"),
    Opt::value("cpu-bind", "HOW")
        .aliases(&["cpu_bind"])
        .warns("tasks are not bound"),
    Opt::optional("kill", "0|1").short('K').works("Kill"),
    Opt::flag("label").short('l').env(&["LABEL"]).works("Label"),
    Opt::flag("noheader").short('h').no_effect(),
    Opt::value("begin", "TIME").refused("use --hold"),
];
const COMMAND: Command = Command {
    usage: "try",
    about: "Tries.",
    options: &[
        OPTIONS,
        &[Opt::value("label", "X").short('L').refused("replaced")],
    ],
    permute: false,
};

fn shown(command: &Command, line: &str) -> String {
    let parsed = command.read_line(line).unwrap();
    let options = parsed.options.iter().map(|given| match &given.value {
        Some(value) => format!("{}={}", given.name, value.display()),
        None => given.name.to_owned(),
    });
    let words = parsed
        .words
        .iter()
        .map(|word| format!("[{}]", word.display()));
    options.chain(words).collect::<Vec<_>>().join(" ")
}

#[test]
fn words_are_read_as_getopt_reads_them() {
    for (line, wanted) in [
        (
            "-N2 -N 3 --nodes=4 --nodes 5",
            "nodes=2 nodes=3 nodes=4 nodes=5",
        ),
        (
            "--nodel a --mem 1 --mem- 2 --cpu x --cpu_bind y",
            "nodelist=a mem=1 mem-per-cpu=2 cpu-bind=x cpu-bind=y",
        ),
        (
            "-lK1 -lN 2 -hl -L",
            "label kill=1 label nodes=2 noheader label label",
        ),
        ("--kill=0 -K 1", "kill=0 kill [1]"),
        (
            "--nodes -l --mem= --nodelist=a=b",
            "nodes=-l mem= nodelist=a=b",
        ),
        ("-l run -N2 -- x", "label [run] [-N2] [--] [x]"),
        ("-- -l", "[-l]"),
        ("- -l", "[-] [-l]"),
    ] {
        assert_eq!(shown(&COMMAND, line), wanted);
    }
    let permuting = Command {
        permute: true,
        ..COMMAND
    };
    assert_eq!(shown(&permuting, "1 -l 2 -- -K"), "label [1] [2] [-K]");
}

#[test]
fn errors_name_the_option() {
    for (line, status, wanted) in [
        (
            "--node=1",
            255,
            "option '--node' is ambiguous: --nodes, --nodelist",
        ),
        ("--what=1", 255, "unrecognized option '--what'"),
        ("-lz", 255, "invalid option '-z'"),
        ("-N", 255, "option '--nodes' requires a value"),
        ("--label=1", 255, "option '--label' takes no value"),
        ("--beg now", 1, "--begin is not supported: use --hold"),
    ] {
        let error = COMMAND.read_line(line).unwrap_err();
        assert!(error.message.starts_with(wanted), "{error:?}");
        assert_eq!(error.exit_status, status);
    }
    let parsed = COMMAND.read_line("--cpu-bind=cores").unwrap();
    assert_eq!(
        parsed.warnings,
        ["--cpu-bind is ignored: tasks are not bound"]
    );
}

#[test]
fn words_need_not_be_text() {
    let args = [&b"--mem=\xff"[..], b"\xfe"].map(|word| OsStr::from_bytes(word).to_owned());
    let parsed = COMMAND.read(args.to_vec(), "").unwrap();
    assert_eq!(parsed.words, args[1..]);
    assert!(
        parsed
            .text("mem")
            .unwrap_err()
            .message
            .ends_with("for --mem: expected UTF-8 text")
    );
}

#[test]
fn variables_set_options() {
    let read = |value: &str| {
        COMMAND
            .read_variables("TRY_", |_| Some(value.into()))
            .unwrap()
    };
    let error = read("x")
        .last("nodes")
        .unwrap()
        .number::<u32>()
        .unwrap_err();
    assert!(
        error.message.starts_with("TRY_NODES: invalid value \"x\""),
        "{error:?}"
    );
    assert!(read("").has("label") && !read("").has("nodes") && !read("0").has("label"));
}

#[test]
fn help_says_what_this_is() {
    let help = COMMAND.parse(vec!["--usage".into()]).unwrap_err();
    assert_eq!(help.exit_status, 0);
    for part in [
        "This is Trainyard",
        "-K, --kill[=0|1]",
        "\n      --help",
        "Not supported:\n  --begin",
    ] {
        assert!(help.message.contains(part), "{part} in {}", help.message);
    }
    assert_eq!(
        COMMAND.parse(vec!["-V".into()]),
        Err(Error::finished(VERSION))
    );
}
