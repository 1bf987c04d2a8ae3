//! Files of the largest size, made of one repeated piece, stay within the reader's budget.

use trainyard_shared::file::{Format, MAX_FILE_BYTES, job_file};

/// The start, the piece in which `#` is its number, and the end.
const SHAPES: [(&str, &str, &str); 18] = [
    ("shapes: [", "{},", "]"),
    ("mounts: [", "a:/#,", "]"),
    ("a: &a [&b [&c [&d [&e [&f [&g [&h [", "[],", "]]]]]]]]"),
    ("[", "a,", "]"),
    ("a: [[", ":,", "]]"),
    ("a:\t[", "'',", "]"),
    ("a: &a [1]\n", "k#: [&b [[[*a]]], &a [[[*b]]]]\n", ""),
    ("x-a: &a {a: 1, b: 2}\n<<: [", "*a,", "]"),
    ("", "key#: 1\n", ""),
    ("{\"", "k", "\": 1}"),
    ("{\"environmentVariables\": [", "{},", "{}]}"),
    ("environmentVariables: [", "{name: A#, value: $A0$A1},", "]"),
    ("secrets: [", "{name: A#},", "]"),
    ("dependsOn: [", "a#,", "]"),
    ("shapes: [", "{nodeCount: #},", "]"),
    (
        "inputDirectories: [",
        "{id: a#, path: /a, mountPath: /a#},",
        "]",
    ),
    (
        "mountVolumes: {fileServers: [",
        "{relativeMountPath: a#},",
        "]}",
    ),
    (
        "parameterSweep: {parameters: [",
        "{name: A#, start: 0.1, end: 9.0, count: 9999},",
        "]}",
    ),
];

fn peak_mib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let (_, rest) = status.split_once("VmHWM:").unwrap();
    rest.split_whitespace()
        .next()
        .unwrap()
        .parse::<usize>()
        .unwrap()
        >> 10
}

#[test]
fn no_file_costs_much_memory_or_output() {
    let before = peak_mib();
    for (start, piece, end) in SHAPES {
        // The smaller files have few enough values to be validated.
        for size in [MAX_FILE_BYTES / 6, MAX_FILE_BYTES / 3, MAX_FILE_BYTES] {
            let (mut text, mut number) = (start.to_owned(), 0);
            while text.len() < size - 100 {
                text += &piece.replace('#', &number.to_string());
                number += 1;
            }
            text += end;
            let started = std::time::Instant::now();
            let refused = job_file("f", &text, Format::guess("", &text))
                .err()
                .unwrap();
            println!("{piece:?}: {:?}, {} MiB", started.elapsed(), peak_mib());
            assert!(format!("{refused:?}").len() < 100_000, "{piece}");
            assert!(peak_mib() - before < 200, "{piece}");
        }
    }
}
