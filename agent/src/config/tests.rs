use super::*;

fn error(text: &str) -> String {
    Settings::parse(Path::new("agent.toml"), text)
        .unwrap_err()
        .to_string()
}

#[test]
fn errors_name_file_line_and_key() {
    let cases = [
        (
            "node = \"n\"\ncolour = 1\n",
            "agent.toml:2:1: colour: unknown field `colour`",
        ),
        (
            "node = \"n\"\ngpus = \"four\"\n",
            "agent.toml:2:8: gpus: invalid type: string \"four\", expected u32",
        ),
        (
            "schedulers = [\"here\"]\n",
            "agent.toml:1:1: schedulers: \"here\" is not HOST:PORT",
        ),
        (
            "\nlisten = \"x\"\n",
            "agent.toml:2:1: listen: \"x\" is not ADDRESS:PORT",
        ),
        (
            "address = \"h:1\"\n",
            "agent.toml:1:1: address: \"h:1\" has a port",
        ),
        (
            "\n[environment]\nCUDA_VISIBLE_DEVICES = \"0\"\n",
            "agent.toml:2:1: environment: \"CUDA_VISIBLE_DEVICES\" is set by Trainyard",
        ),
        (
            "environment = { \"A B\" = \"1\" }\n",
            "agent.toml:1:1: environment: \"A B\" is not a valid name",
        ),
        (
            "[container]\ndevices = [\"/etc/shadow\"]\n",
            "agent.toml:2:1: container.devices: \"/etc/shadow\" must be a path below /dev",
        ),
        (
            "mount_deadline_s = 0\n",
            "agent.toml:1:1: mount_deadline_s: must be 1 to 3600",
        ),
        (
            "prolog = \"clean up\"\n",
            "agent.toml:1:1: prolog: \"clean up\" is not an absolute path",
        ),
        (
            "epilog = 1\n",
            "agent.toml:1:10: epilog: expected the path of a program",
        ),
        (
            "hook_deadline_s = 0\n",
            "agent.toml:1:1: hook_deadline_s: must be 1 to 3600",
        ),
        (
            "required_mounts = [\"home\"]\n",
            "agent.toml:1:1: required_mounts: \"home\" must be an absolute path",
        ),
        (
            "node = \"a/b\"\n",
            "agent.toml:1:1: node: \"a/b\" must consist",
        ),
        (
            "task_users = [\"a b\"]\n",
            "agent.toml:1:1: task_users: \"a b\" is not a valid user name",
        ),
        (
            "topology = \"row1//switch7\"\n",
            "agent.toml:1:1: topology: \"row1//switch7\" must be a list of names",
        ),
        (
            "labels = [\"ib\", \"a b\"]\n",
            "agent.toml:1:1: labels: \"a b\" is not 1 to 63 letters",
        ),
        (
            "topology = \"\"\n",
            "agent.toml:1:1: topology: \"\" must be a list of names",
        ),
        (
            "topology = \"row 1/rack3\"\n",
            "agent.toml:1:1: topology: \"row 1/rack3\" must be a list of names",
        ),
        (
            "image = \"Debian\"\n",
            "agent.toml:1:1: image: `Debian` is not PUBLISHER:OFFER:SKU",
        ),
        (
            "[file_server]\nport = 0\n",
            "agent.toml:2:1: file_server.port: clients cannot mount from port 0",
        ),
        (
            "[file_server]\nroots = [\"/\"]\n",
            "agent.toml:2:1: file_server.roots: \"/\" must be an absolute directory below /",
        ),
        (
            "[file_server]\nroots = [\"/srv/../etc\"]\n",
            "agent.toml:2:1: file_server.roots: \"/srv/../etc\" must be",
        ),
        (
            "[file_server]\nprot = 1\n",
            "agent.toml:2:1: prot: unknown field `prot`",
        ),
        (
            "[http]\nlisten = \"7423\"\n",
            "agent.toml:2:1: http.listen: \"7423\" is not ADDRESS:PORT",
        ),
        (
            "[http]\nlisten = \"127.0.0.1:1\"\nmetrics_token = \"short\"\n",
            "agent.toml:3:1: http.metrics_token: must be 16 or more",
        ),
        ("node = \n", "agent.toml:1:"),
    ];
    for (text, wanted) in cases {
        let got = error(text);
        assert!(
            got.starts_with(wanted),
            "{text:?}\n got: {got}\nwant: {wanted}"
        );
    }
}

#[test]
fn every_mistake_is_named_in_order() {
    let text = "node = \"a/b\"\ncolour = 1\ngpus = \"four\"\n[sky]\nheight = 1\n[file_server]\nport = 0\nprot = 1\n";
    let lines: Vec<String> = error(text).lines().map(str::to_owned).collect();
    let beginnings = [
        "agent.toml:1:1: node: \"a/b\" must consist",
        "agent.toml:2:1: colour: unknown field",
        "agent.toml:3:8: gpus: invalid type",
        "agent.toml:4:",
        "agent.toml:7:1: file_server.port: clients cannot mount from port 0",
        "agent.toml:8:1: prot: unknown field",
    ];
    assert_eq!(lines.len(), beginnings.len(), "{lines:#?}");
    for (line, beginning) in lines.iter().zip(beginnings) {
        assert!(line.starts_with(beginning), "{lines:#?}");
    }
}

#[test]
fn schedulers_are_required() {
    let message = Settings::default().finish().unwrap_err().to_string();
    assert!(
        message.starts_with("schedulers: no scheduler is set"),
        "{message}"
    );
}

#[test]
fn a_missing_file_says_so() {
    let error = Settings::read(Path::new("/nowhere/agent.toml")).unwrap_err();
    assert!(
        error
            .to_string()
            .starts_with("/nowhere/agent.toml: cannot read: ")
    );
}
