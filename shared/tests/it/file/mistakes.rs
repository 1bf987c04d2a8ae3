//! One mistake at a time, and many at once.

use serde_json::{Value, json};
use trainyard_proto::v1::Workspace;
use trainyard_shared::file::{self, Format, Issue};

use super::{job, read, yaml};

/// Sets a value by its path; null removes it.
pub(super) fn set(value: &mut Value, pointer: &str, new: Value) {
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    let parent = value.pointer_mut(parent).unwrap();
    match (parent, new) {
        (Value::Object(map), Value::Null) => {
            map.remove(key);
        }
        (Value::Object(map), new) => {
            map.insert(key.to_owned(), new);
        }
        (Value::Array(list), new) => list[key.parse::<usize>().unwrap()] = new,
        _ => panic!("{pointer}"),
    }
}

/// What is said about a file, in JSON and in YAML, which must agree.
pub(super) fn said(value: &Value) -> (Vec<Issue>, Vec<Issue>) {
    let judge = |text: &str, format| match file::job_file("f", text, format) {
        Ok(parsed) => (vec![], parsed.warnings),
        Err(refused) => (refused.errors, refused.warnings),
    };
    let text = serde_json::to_string_pretty(value).unwrap();
    let from_json = judge(&text, Format::Json);
    let from_yaml = judge(&yaml(value), Format::Yaml);
    let bare = |issues: &[Issue]| -> Vec<(String, String)> {
        // Lines differ between the two.
        let mut bare: Vec<_> = issues
            .iter()
            .map(|issue| (issue.field.clone(), issue.message.clone()))
            .collect();
        bare.sort();
        bare
    };
    assert_eq!(bare(&from_json.0), bare(&from_yaml.0), "{text}");
    assert_eq!(bare(&from_json.1), bare(&from_yaml.1), "{text}");
    for issue in from_json.0.iter().chain(&from_json.1) {
        let last = issue.field.rsplit('.').next().unwrap();
        let key = last.split('[').next().unwrap();
        let shown = text.lines().nth(issue.line - 1).unwrap();
        // A field that is there is pointed at; one that is missing, at what lies around it.
        if text.contains(&format!("\"{key}\""))
            && !issue.message.starts_with("required")
            && !last.contains('[')
        {
            assert!(shown.contains(key), "{issue} points at {shown:?}");
        }
    }
    from_json
}

#[test]
fn every_mistake_is_found_with_its_field() {
    let cases: Vec<(&str, Value, &str, &str)> = vec![
        // Wrong types.
        ("/nodeCount", json!("two"), "nodeCount", "found a string"),
        (
            "/nodeCount",
            json!("two"),
            "nodeCount",
            "expected a whole number, found a string",
        ),
        (
            "/nodeCount",
            json!(1.5),
            "nodeCount",
            "from 0 to 4294967295",
        ),
        ("/nodeCount", json!(-1), "nodeCount", "from 0 to 4294967295"),
        (
            "/nodeCount",
            json!(4_294_967_296_u64),
            "nodeCount",
            "from 0 to 4294967295",
        ),
        ("/nodeCount", json!([2]), "nodeCount", "found a list"),
        (
            "/nodeCount",
            json!(true),
            "nodeCount",
            "found true or false",
        ),
        (
            "/schedulingPriority",
            json!("urgent"),
            "schedulingPriority",
            "write one of low, normal, high",
        ),
        (
            "/schedulingPriority",
            json!(2),
            "schedulingPriority",
            "write one of low, normal, high",
        ),
        (
            "/stdOutErrPathPrefix",
            json!({}),
            "stdOutErrPathPrefix",
            "expected a string, found an object",
        ),
        (
            "/cluster",
            json!([]),
            "cluster",
            "found a list; write an object with id",
        ),
        (
            "/mountVolumes",
            json!([]),
            "mountVolumes",
            "found a list; write an object with azureFileShares",
        ),
        (
            "/mountVolumes/azureFileShares",
            json!({}),
            "mountVolumes.azureFileShares",
            "expected a list",
        ),
        (
            "/mountVolumes/azureFileShares/0",
            json!("logs"),
            "mountVolumes.azureFileShares[0]",
            "expected an object",
        ),
        (
            "/constraints/maxWallClockTime",
            json!(3600),
            "constraints.maxWallClockTime",
            "\"1h30m\"",
        ),
        (
            "/constraints/maxWallClockTime",
            json!("an hour"),
            "constraints.maxWallClockTime",
            "PT1H30M",
        ),
        (
            "/constraints/maxWallClockTime",
            json!("P1Y"),
            "constraints.maxWallClockTime",
            "write days",
        ),
        // Missing.
        ("/nodeCount", json!(0), "nodeCount", "at least 1"),
        (
            "/pyTorchSettings",
            json!(null),
            "",
            "no toolkit: write exactly one of cntkSettings, pyTorchSettings",
        ),
        (
            "/pyTorchSettings",
            json!({"communicationBackend": "tcp"}),
            "pyTorchSettings.pythonScriptFilePath",
            "required",
        ),
        ("/cluster/id", json!(""), "cluster.id", "1 to 64 letters"),
        (
            "/mountVolumes/azureFileShares/0/relativeMountPath",
            json!(null),
            "mountVolumes.azureFileShares[0].relativeMountPath",
            "required",
        ),
        (
            "/mountVolumes/azureFileShares/0/azureFileUrl",
            json!(null),
            "mountVolumes.azureFileShares[0].azureFileUrl",
            "required",
        ),
        (
            "/inputDirectories/0/id",
            json!(null),
            "inputDirectories[0].id",
            "required",
        ),
        (
            "/inputDirectories/0/path",
            json!(null),
            "inputDirectories[0].path",
            "required",
        ),
        (
            "/outputDirectories/0/pathPrefix",
            json!(null),
            "outputDirectories[0].pathPrefix",
            "required",
        ),
        (
            "/environmentVariables/0/name",
            json!(null),
            "environmentVariables[0].name",
            "required",
        ),
        (
            "/jobPreparation",
            json!({}),
            "jobPreparation.commandLine",
            "required",
        ),
        (
            "/containerSettings",
            json!({}),
            "containerSettings.imageSourceRegistry",
            "required",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {}}),
            "containerSettings.imageSourceRegistry.image",
            "required",
        ),
        // Without sense.
        (
            "/customToolkitSettings",
            json!({"commandLine": "x"}),
            "customToolkitSettings",
            "second toolkit",
        ),
        ("/nodeCount", json!(10_001), "nodeCount", "at most 10000"),
        (
            "/pyTorchSettings/processCount",
            json!(1),
            "pyTorchSettings.processCount",
            "less than nodeCount (2)",
        ),
        (
            "/pyTorchSettings/communicationBackend",
            json!(null),
            "pyTorchSettings.communicationBackend",
            "required",
        ),
        (
            "/pyTorchSettings/communicationBackend",
            json!("x"),
            "pyTorchSettings.communicationBackend",
            "unknown",
        ),
        (
            "/stdOutErrPathPrefix",
            json!("logs"),
            "stdOutErrPathPrefix",
            "begin with `/`",
        ),
        (
            "/stdOutErrPathPrefix",
            json!("$X/../../etc"),
            "stdOutErrPathPrefix",
            "must not contain `..`",
        ),
        (
            "/outputDirectories/0/pathSuffix",
            json!("/abs"),
            "outputDirectories[0].pathSuffix",
            "relative",
        ),
        (
            "/outputDirectories/0/id",
            json!("stdouterr"),
            "outputDirectories[0].id",
            "choose another",
        ),
        (
            "/outputDirectories/0/id",
            json!("a b"),
            "outputDirectories[0].id",
            "1 to 64 letters",
        ),
        (
            "/environmentVariables/0/name",
            json!("A=B"),
            "environmentVariables[0].name",
            "must not contain `=`",
        ),
        (
            "/environmentVariables/0/value",
            json!("a\u{0}b"),
            "environmentVariables[0].value",
            "NUL",
        ),
        (
            "/constraints/maxWallClockTime",
            json!("PT0S"),
            "constraints.maxWallClockTime",
            "greater than zero",
        ),
        (
            "/constraints/maxWallClockTime",
            json!("-PT5S"),
            "constraints.maxWallClockTime",
            "has a direction",
        ),
        (
            "/constraints/stopGraceTime",
            json!("PT0.5S"),
            "constraints.stopGraceTime",
            "between a second and an hour",
        ),
        (
            "/constraints/stopGraceTime",
            json!("PT2H"),
            "constraints.stopGraceTime",
            "between a second and an hour",
        ),
        (
            "/environmentVariables/0/value",
            json!("x".repeat(131_072)),
            "environmentVariables[0].value",
            "bytes",
        ),
        ("/cluster/id", json!("a b"), "cluster.id", "1 to 64 letters"),
        (
            "/cluster/id",
            json!("workspaces/w/jobs/j"),
            "cluster.id",
            "workspaces/WORKSPACE/clusters/CLUSTER",
        ),
        (
            "/mountVolumes/azureFileShares/0/azureFileUrl",
            json!("logs"),
            "mountVolumes.azureFileShares[0].azureFileUrl",
            "not the URL of a file share",
        ),
        (
            "/mountVolumes/azureFileShares/0/relativeMountPath",
            json!("../x"),
            "mountVolumes.azureFileShares[0].relativeMountPath",
            "must not contain `..`",
        ),
        (
            "/mountVolumes/fileServers/0/relativeMountPath",
            json!("logs/inner"),
            "mountVolumes.fileServers[0].relativeMountPath",
            "choose another",
        ),
        (
            "/mountVolumes/fileServers/0/fileServer",
            json!({}),
            "mountVolumes.fileServers[0].fileServer.id",
            "required",
        ),
        (
            "/secrets",
            json!([{"name": "S"}]),
            "secrets[0].value",
            "never return secret values",
        ),
        (
            "/secrets",
            json!([{"name": "S", "valueSecretReference": {"secretUrl": "https://v/s", "sourceVault": {"id": "v"}}}]),
            "secrets[0].valueSecretReference",
            "no key vault",
        ),
        (
            "/secrets",
            json!([{"name": "S", "value": "geheim"}, {"name": "S", "value": "geheim"}]),
            "secrets[1].name",
            "already used",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {"image": "i", "credentials": {"password": "geheim"}}}),
            "containerSettings.imageSourceRegistry.credentials.username",
            "required",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {"image": "i", "credentials": {"username": "u"}}}),
            "containerSettings.imageSourceRegistry.credentials.password",
            "required",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {"image": "docker-archive:/root/private.tar"}}),
            "containerSettings.imageSourceRegistry.image",
            "REGISTRY/NAME:TAG",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {"image": "--volume=/:/host.all/x"}}),
            "containerSettings.imageSourceRegistry.image",
            "REGISTRY/NAME:TAG",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {"image": "i"}, "shmSize": "big"}),
            "containerSettings.shmSize",
            "16gb",
        ),
        (
            "/schedulingPriority",
            json!("lowest"),
            "schedulingPriority",
            "low, normal, high",
        ),
        (
            "/constraints",
            json!({"maxRetryCount": 1001}),
            "constraints.maxRetryCount",
            "at most 1000",
        ),
        (
            "/constraints",
            json!({"retryOn": ["exitcode"]}),
            "constraints.retryOn",
            "nothing is retried without maxRetryCount",
        ),
        (
            "/constraints",
            json!({"maxRetryCount": 1, "retryOn": ["mount", "mount"]}),
            "constraints.retryOn[1]",
            "is already listed",
        ),
        (
            "/constraints",
            json!({"maxRetryCount": 1, "retryOn": ["mount"], "retryExitCodes": [3]}),
            "constraints.retryExitCodes",
            "needs exitcode",
        ),
        (
            "/constraints",
            json!({"maxRetryCount": 1, "retryExitCodes": [0]}),
            "constraints.retryExitCodes[0]",
            "from 1 to 255",
        ),
        ("/dependsOn", json!([{}]), "dependsOn[0].job.id", "required"),
        (
            "/dependsOn",
            json!([{"job": {"id": "a"}}, {"job": {"id": "a"}}]),
            "dependsOn[1].job.id",
            "already used in dependsOn[0]",
        ),
        (
            "/mountVolumes/azureFileShares/0/fileMode",
            json!("0700"),
            "mountVolumes.azureFileShares[0].fileMode",
            "only 0777",
        ),
        (
            "/containerSettings",
            json!({"imageSourceRegistry": {"image": "i", "serverUrl": "https://r.example.org"}}),
            "containerSettings.imageSourceRegistry.serverUrl",
            "must begin with the registry",
        ),
        (
            "/parameterSweep",
            json!({"parameters": []}),
            "parameterSweep.parameters",
            "add at least one",
        ),
        (
            "/parameterSweep",
            json!([]),
            "parameterSweep",
            "expected an object",
        ),
        (
            "/resourcesPerNode/gpus",
            json!(9999),
            "resourcesPerNode.gpus",
            "at most",
        ),
    ];
    for (pointer, new, field, message) in cases {
        let mut value = job();
        set(&mut value, pointer, new.clone());
        let (errors, _) = said(&value);
        let found = errors.iter().find(|error| error.field == field);
        let found = found.unwrap_or_else(|| panic!("{pointer} = {new}: {errors:?}"));
        assert!(
            found.message.contains(message),
            "{pointer} = {new}: {found}"
        );
        assert_eq!(errors.len(), 1, "{pointer} = {new}: {errors:?}");
        assert!(!found.to_string().contains("geheim"));
    }
}

#[test]
fn all_mistakes_of_a_file_are_reported_in_its_order() {
    let text = r#"{
  "nodeCount": 0,
  "stdOutErrPathPrefix": "logs",
  "torchrunSettings": {
    "nprocPerNode": 5000,
    "maxRestarts": "two"
  },
  "mountVolumes": "none"
}"#;
    let refused = file::job_file("job.json", text, Format::Json).unwrap_err();
    let shown = refused.to_string();
    let places: Vec<&str> = shown
        .lines()
        .map(|line| line.split(": ").next().unwrap())
        .collect();
    assert_eq!(
        places,
        [
            "job.json:2:16",
            "job.json:3:26",
            "job.json:4:3",
            "job.json:5:21",
            "job.json:6:20",
            "job.json:8:19"
        ]
    );
}

#[test]
fn a_repeated_key_is_an_error_with_both_places() {
    let text = "nodeCount: 1\nstdOutErrPathPrefix: $X\nnodeCount: 2\n";
    let refused = read(text, Format::Yaml).unwrap_err();
    let expected = "job:3:1: nodeCount: is already set in line 1; keep one of the two";
    assert_eq!(refused.to_string(), expected);

    let text = "{\"nodeCount\": 1,\n \"properties\": {\"nodeCount\": 2}}";
    let refused = read(text, Format::Json).unwrap_err();
    assert!(
        refused
            .to_string()
            .starts_with("job:2:17: nodeCount: is already set"),
        "{refused}"
    );

    let two = "{\"pyTorchSettings\": {}, \"pyTorchSettings\": {}}";
    assert!(read(two, Format::Json).is_err());
    let tags = "tags: {a: x, a: y}";
    assert!(file::read::<Workspace>("w", tags, Format::Yaml).is_err());
}

#[test]
fn a_job_runs_on_one_node_unless_its_file_tries_to_say_more() {
    let mut value = job();
    set(&mut value, "/nodeCount", json!(null));
    set(&mut value, "/pyTorchSettings/processCount", json!(null));
    let parsed = read(&value.to_string(), Format::Json).unwrap();
    assert_eq!(parsed.message.node_count, 1);
    for (key, count, expected) in [
        ("nodeCount", json!(null), "nodeCount: required"),
        ("nodeCuont", json!(2), "did you mean nodeCount?"),
    ] {
        let mut value = value.clone();
        value[key] = count;
        let refused = file::job_file("f", &value.to_string(), Format::Json).unwrap_err();
        let said = refused.errors[0].to_string();
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn a_sweep_stands_beside_the_job() {
    let mut value = job();
    set(
        &mut value,
        "/parameterSweep",
        json!({"parameters": [{"name": "LR", "values": [0.1, "x", true]}]}),
    );
    let parsed = file::job_file("f", &value.to_string(), Format::Json).unwrap();
    assert_eq!(parsed.warnings, []);
    let sweep = parsed.sweep.clone().unwrap();
    assert_eq!(sweep.parameters[0].values, ["0.1", "x", "true"]);
    assert_ne!(
        parsed.locate("parameterSweep.parameters[0].name"),
        Some((1, 1))
    );
}
