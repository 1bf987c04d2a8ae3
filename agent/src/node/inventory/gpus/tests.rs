//! How the offer follows the driver's responses within one boot.

use std::time::Duration;

use trainyard_proto::v1::NodeConditionSeverity;

use super::*;

/// As the driver counts them.
fn gpus(uuids: &[&str]) -> Vec<FoundGpu> {
    let gpu = |(index, uuid): (usize, &&str)| FoundGpu {
        index: u32::try_from(index).unwrap(),
        number: Some(u32::try_from(index).unwrap()),
        minor: None,
        uuid: (*uuid).to_owned(),
        model: "H100".to_owned(),
        memory_bytes: 1,
        address: format!("0000:0{index}:00"),
        slowed: String::new(),
        ..FoundGpu::default()
    };
    uuids.iter().enumerate().map(gpu).collect()
}

fn answer(uuids: &[&str]) -> Answer {
    Answer {
        gpus: gpus(uuids),
        ..Answer::default()
    }
}

fn offer(uuids: &[&str]) -> Offer {
    Offer::default().after(answer(uuids))
}

fn held(offer: &Offer) -> Vec<(u32, &str)> {
    let gpus = offer.gpus.iter();
    gpus.map(|gpu| (gpu.index, gpu.uuid.as_str())).collect()
}

#[test]
fn only_an_answer_of_this_boot_is_recalled() {
    let last = LastAnswer {
        boot_id: "b1".to_owned(),
        offer: offer(&["x", "y"]),
    };
    let text = serde_json::to_vec(&last).unwrap();
    assert_eq!(LastAnswer::recall(&text, "b1"), Some(last.offer));
    assert_eq!(LastAnswer::recall(&text, "b2"), None);
    assert_eq!(LastAnswer::recall(b"{\"boot_id\": \"b1\"", "b1"), None);
    assert_eq!(LastAnswer::recall(b"", "b1"), None);
    let earlier = br#"{"boot_id": "b1", "gpus": [{"index": 0, "uuid": "x", "model": "H100", "memory_bytes": 1}]}"#;
    let recalled = LastAnswer::recall(earlier, "b1").unwrap();
    assert_eq!(
        held(&recalled),
        [(0, "x")],
        "as an earlier release stored it"
    );
}

#[test]
fn a_session_waits_for_the_driver_only_where_no_task_can_die_of_it() {
    let seconds = Duration::from_secs;
    let known = offer(&["x"]);
    assert_eq!(patience(Some(&known), Some(seconds(20))), Duration::ZERO);
    assert_eq!(patience(Some(&Offer::default()), None), Duration::ZERO);
    assert_eq!(patience(None, None), FIRST_ANSWER_MAX);
    assert_eq!(patience(None, Some(seconds(20))), seconds(10));
    assert_eq!(patience(None, Some(seconds(900))), FIRST_ANSWER_MAX);
}

#[test]
fn a_driver_that_says_nothing_takes_no_gpu_away() {
    let known = offer(&["x", "y"]);
    let after = known.after(Answer::fault("it hangs"));
    assert_eq!(
        (held(&after), after.fault.as_str()),
        (held(&known), "it hangs")
    );
    let found = after.conditions();
    assert_eq!(found[0].severity(), NodeConditionSeverity::Error);
    assert!(found[0].message.starts_with("it hangs; "), "{found:?}");
    assert_eq!(after.after(answer(&["x", "y"])), known, "and is forgiven");
    assert_eq!(known.conditions(), []);
}

#[test]
fn a_lost_gpu_is_withheld_by_its_name_and_comes_back_to_its_place() {
    let known = offer(&["x", "y", "z"]);
    let lost = Answer {
        gpus: vec![gpus(&["x"]).remove(0), gpus(&["", "", "z"]).remove(2)],
        withheld: vec![WithheldGpu {
            index: Some(1),
            reason: "lost".to_owned(),
            ..WithheldGpu::default()
        }],
        ..Answer::default()
    };
    let after = known.after(lost.clone());
    assert_eq!(held(&after), [(0, "x"), (2, "z")]);
    assert_eq!(after.withheld.len(), 1);
    assert_eq!(
        (
            after.withheld[0].uuid.as_str(),
            after.withheld[0].model.as_str()
        ),
        ("y", "H100")
    );
    let found = after.conditions();
    assert_eq!(found[0].severity(), NodeConditionSeverity::Warning);
    assert_eq!(found[0].message, "GPU 1 (H100, y): lost");
    assert_eq!(after.after(lost), after, "nothing new");
    assert_eq!(after.after(answer(&["x", "y", "z"])), known);
    // At the start of a boot its name is unknown.
    let names = after.names().unwrap();
    assert_eq!(names[&2], "z", "programs may count the rest in any way");
}

#[test]
fn a_gpu_keeps_its_index_whatever_the_driver_counts() {
    let known = offer(&["x", "y", "z"]);
    assert_eq!(known.names(), None);
    let after = known.after(answer(&["y", "z"]));
    assert_eq!(held(&after), [(1, "y"), (2, "z")]);
    assert_eq!(after.withheld[0].uuid, "x");
    let moved = known.after(answer(&["z", "x", "y"]));
    assert_eq!(held(&moved), held(&known));
    assert_eq!(moved.names().unwrap()[&0], "x");
    let new = after.after(answer(&["y", "z", "new"]));
    assert_eq!(held(&new), [(1, "y"), (2, "z"), (3, "new")]);
}

#[test]
fn links_follow_the_indexes() {
    let known = offer(&["x", "y"]);
    let mut swapped = answer(&["y", "x", "z"]);
    swapped.gpus[0].links.nvlinks = vec![2];
    swapped.gpus[2].links.nvlinks = vec![0];
    swapped.gpus[2].links.pcie_switch = Some(0);
    let after = known.after(swapped);
    assert_eq!(held(&after), [(0, "x"), (1, "y"), (2, "z")]);
    assert_eq!(after.gpus[1].links.nvlinks, [2]);
    assert_eq!(after.gpus[2].links.nvlinks, [1]);
    assert_eq!(after.gpus[2].links.pcie_switch, Some(1));
}
