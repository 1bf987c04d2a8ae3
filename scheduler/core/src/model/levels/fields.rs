//! The features above the floor that a command needs, because of its kind or a field that it sets.

use trainyard_store::v1::command::Kind;

use super::features::Feature;

type Rule = (Feature, fn(&Kind) -> bool);

/// Each feature with the test of whether a command uses it, in any order.
const RULES: &[Rule] = &[(Feature::AGENT_LEVELS, |kind| match kind {
    Kind::RegisterNode(register) => {
        let mut agent = register.hello.iter().flat_map(|hello| &hello.inventory);
        agent.any(|agent| agent.feature_level > 0)
    }
    _ => false,
})];

pub(super) fn features_of(kind: &Kind) -> impl Iterator<Item = Feature> {
    let used = RULES.iter().filter(move |(_, is_used)| is_used(kind));
    used.map(|(feature, _)| *feature)
}
