//! Which readings are evidence of a degraded link.

use super::*;

/// The messages for a host with one GPU for each reading.
fn messages(history: &mut History, model: &str, readings: &[Reading]) -> String {
    let (mut offer, mut readings) = (Offer::default(), readings.to_vec());
    for (index, reading) in (0_u32..).zip(&mut readings) {
        reading.uuid = index.to_string();
        offer.gpus.push(FoundGpu {
            index,
            uuid: index.to_string(),
            model: model.to_owned(),
            ..FoundGpu::default()
        });
    }
    let conditions = history.compare(&offer, &readings).into_iter();
    conditions.map(|condition| condition.message).collect()
}

fn nvlinks(up: u32) -> Reading {
    Reading {
        nvlinks: Some(up),
        ..Reading::default()
    }
}

fn pcie(lanes: u32, generation: u32, is_busy: bool) -> Reading {
    Reading {
        width: Some((lanes, 16)),
        generation: Some((generation, 4)),
        performance_state: Some(if is_busy { 2 } else { 8 }),
        is_busy,
        ..Reading::default()
    }
}

#[test]
fn a_card_without_a_bridge_is_healthy_and_a_lost_bridge_is_reported_after_a_boot() {
    let history = &mut History::default();
    assert_eq!(messages(history, "A40", &[4, 4, 0].map(nvlinks)), "");
    history.enter_boot();
    let found = messages(history, "A40", &[0, 0, 0].map(nvlinks));
    assert_eq!(found.matches("0 of 4 NVLinks").count(), 2, "{found}");
}

#[test]
fn a_module_is_compared_with_its_peers_until_its_links_are_accepted() {
    let history = &mut History::default();
    let check = |history: &mut History, up| messages(history, "A100-SXM4", &[12, up].map(nvlinks));
    assert!(check(history, 0).contains("0 of 12"));
    assert!(check(history, 10).contains("10 of 12"));
    history.accept();
    assert_eq!(check(history, 10), "");
    assert!(check(history, 8).contains("8 of 10"));
}

#[test]
fn power_saving_neither_raises_nor_clears_a_pcie_condition() {
    let mut history = History::default();
    let mut check = |first, second| messages(&mut history, "L4", &[first, second]);
    let idle = || pcie(8, 1, false);
    assert_eq!(check(pcie(16, 4, true), idle()), "");
    assert_eq!(check(idle(), idle()), "");
    let slow = check(pcie(8, 2, true), idle());
    assert!(
        slow.contains("x8 instead of x16 and generation 2 instead of 4"),
        "{slow}"
    );
    assert_eq!(check(idle(), idle()), slow);
    assert_eq!(check(pcie(16, 4, true), idle()), "");
    assert!(check(pcie(16, 1, false), pcie(4, 1, false)).contains("x4 instead of x16;"));
}

#[test]
fn only_lasting_faults_of_the_fabric_are_reported() {
    let is_reported = |mask| fabric_condition(&FoundGpu::default(), mask).is_some();
    assert_eq!([0, 0x1aa, 0x166].map(is_reported), [false; 3]);
    assert_eq!([0x1a9, 0x19a, 0x5aa].map(is_reported), [true; 3]);
}

#[test]
fn a_pcie_link_is_compared_with_its_past_and_its_peers() {
    let history = &mut History::default();
    assert_eq!(messages(history, "T4", &[pcie(8, 3, true)]), "");
    history.enter_boot();
    assert!(messages(history, "T4", &[pcie(4, 3, true)]).contains("x4 instead of x8;"));
    let found = messages(
        &mut History::default(),
        "T4",
        &[pcie(8, 2, true), pcie(8, 3, true)],
    );
    assert!(found.contains("has generation 2 instead of 3"), "{found}");
}
