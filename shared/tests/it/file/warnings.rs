//! Keys without effect: unknown ones are refused, and those of earlier services get a warning.

use serde_json::json;
use trainyard_shared::file::Format;

use super::mistakes::{said, set};
use super::{job, read};

#[test]
fn unknown_keys_are_refused_at_any_depth_unless_they_start_with_x() {
    for (pointer, end) in [
        ("/nodecount", "did you mean nodeCount?"),
        ("/processCount", "it belongs in one of"),
        ("/outputDirectories/0/colour", "start its name with x-"),
    ] {
        let mut value = job();
        set(&mut value, pointer, json!(3));
        set(&mut value, "/pyTorchSettings/x-owner", json!("ann"));
        let (errors, warnings) = said(&value);
        assert_eq!((errors.len(), warnings.len()), (1, 0), "{errors:?}");
        assert!(errors[0].message.contains(end), "{errors:?}");
    }
}

#[test]
fn meaningless_keys_are_warned_about() {
    let mut value = job();
    set(&mut value, "/comment", json!({"any": ["thing"]}));
    set(
        &mut value,
        "/mountVolumes/azureFileShares/0/credentials",
        json!({"accountKey": "geheim"}),
    );
    let (errors, warnings) = said(&value);
    assert_eq!(errors, []);
    let shown: Vec<String> = warnings
        .iter()
        .map(|w| format!("{}: {}", w.field, w.message))
        .collect();
    let expect = |start: &str, end: &str| {
        assert!(
            shown
                .iter()
                .any(|w| w.starts_with(start) && w.contains(end)),
            "{start}: {shown:?}"
        );
    };
    expect("comment: a remark; ignored", "");
    expect(
        "mountVolumes.azureFileShares[0].credentials: ignored",
        "no key is needed",
    );
    assert_eq!(shown.len(), 2);
    assert!(!format!("{shown:?}").contains("geheim"));
    let text = value.to_string();
    let parsed = read(&text, Format::Json).unwrap();
    assert!(
        !format!("{:?}", parsed.message).contains("geheim"),
        "keys never leave the machine"
    );
}

#[test]
fn legacy_keys_say_what_replaces_them() {
    let mut value = job();
    for (pointer, new) in [
        ("/priority", json!(5)),
        ("/toolType", json!("pytorch")),
        ("/name", json!("j")),
        ("/outputDirectories/0/createNew", json!(true)),
        ("/outputDirectories/0/type", json!("model")),
    ] {
        set(&mut value, pointer, new);
    }
    let (errors, warnings) = said(&value);
    assert_eq!(errors, []);
    for (field, said) in [
        ("priority", "schedulingPriority"),
        ("toolType", "settings object"),
        ("name", "set on the command line"),
        ("outputDirectories[0].createNew", "always created"),
        ("outputDirectories[0].type", "any kind of file"),
    ] {
        let found = warnings.iter().find(|warning| warning.field == field);
        assert!(found.unwrap().message.contains(said), "{warnings:?}");
    }
    assert_eq!(warnings.len(), 5);
}

#[test]
fn short_forms_mean_the_same_as_full_forms() {
    let short = "{cluster: c, dependsOn: [a, {job: b}], resourcesPerNode: {memoryGB: 16G, gpuMemoryGB: 512m},
        containerSettings: {shmSize: 1.5Gi}, constraints: {maxWallClockTime: 1-12}}";
    let full = "{cluster: {id: c}, dependsOn: [{job: {id: a}}, {job: {id: b}}], resourcesPerNode: {memoryGB: 16, gpuMemoryGB: 1},
        containerSettings: {shmSize: 1536m}, constraints: {maxWallClockTime: PT36H}}";
    let [short, full] = [short, full].map(|text| read(text, Format::Yaml).unwrap());
    assert_eq!(short.message, full.message);
    assert_eq!((short.warnings.len(), full.warnings.len()), (3, 0));
    let error = read("resourcesPerNode: {memoryGB: much}", Format::Yaml).unwrap_err();
    assert!(error.to_string().contains("such as 40, 16G"), "{error}");
}

#[test]
fn a_no_break_space_is_named_whether_or_not_the_file_can_be_parsed() {
    let broken = read("nodeCount:\u{a0}1\na: b\n", Format::Yaml).unwrap_err();
    let parsed = read("resourcesPerNode:\n\u{a0}gpus: 1\n", Format::Yaml).unwrap_err();
    for (warnings, place) in [(broken.warnings, "1:11"), (parsed.warnings, "2:1")] {
        let expected = format!("job:{place}: this is a no-break space (U+00A0)");
        assert!(
            warnings[0].to_string().starts_with(&expected),
            "{warnings:?}"
        );
    }
}
