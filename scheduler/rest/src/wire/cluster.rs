//! A cluster in Batch AI's JSON format.

use serde_json::{Value as Json, json};
use trainyard_proto::v1::Cluster;

use super::{Scope, asked_for, default, mounts, object, pick, resource, without_values};

pub(crate) fn cluster(cluster: &Cluster, scope: &Scope) -> Json {
    const KEYS: [&str; 10] = [
        "vmSize",
        "vmPriority",
        "virtualMachineConfiguration",
        "nodeSetup",
        "userAccountSettings",
        "creationTime",
        "provisioningState",
        "allocationState",
        "allocationStateTransitionTime",
        "errors",
    ];
    let mut shown = pick(object(cluster), &KEYS);
    shown.extend(asked_for(&cluster.annotations));
    default(&mut shown, "vmSize", cluster.node_class.as_str());
    default(&mut shown, "vmPriority", "dedicated");
    default(&mut shown, "userAccountSettings", json!({}));
    default(&mut shown, "allocationState", "steady");
    shown.insert("scaleSettings".to_owned(), scale_settings(cluster));
    shown.insert(
        "currentNodeCount".to_owned(),
        cluster.current_node_count.into(),
    );
    let counts = cluster.node_state_counts.unwrap_or_default();
    let counts = json!({
        "idleNodeCount": counts.idle_node_count,
        "runningNodeCount": counts.running_node_count,
        "preparingNodeCount": counts.preparing_node_count,
        "unusableNodeCount": counts.unusable_node_count,
        "leavingNodeCount": counts.leaving_node_count,
    });
    shown.insert("nodeStateCounts".to_owned(), counts);
    if let Some(setup) = shown.get_mut("nodeSetup") {
        if let Some(volumes) = setup.get_mut("mountVolumes") {
            mounts(volumes, scope, false);
        }
        if let Some(Json::Object(task)) = setup.get_mut("setupTask") {
            without_values(task);
        }
    }
    Json::Object(resource(&cluster.name, scope, shown))
}

/// Includes zero values, because Batch AI's helpers read them without checking.
fn scale_settings(cluster: &Cluster) -> Json {
    let settings = cluster.scale_settings.unwrap_or_default();
    if let Some(auto) = settings.auto_scale {
        return json!({"autoScale": {
            "minimumNodeCount": auto.minimum_node_count,
            "maximumNodeCount": auto.maximum_node_count,
            "initialNodeCount": auto.initial_node_count,
        }});
    }
    let manual = settings.manual.unwrap_or_default();
    let mut shown = object(&manual);
    default(&mut shown, "targetNodeCount", 0);
    default(&mut shown, "nodeDeallocationOption", "requeue");
    json!({ "manual": shown })
}

#[cfg(test)]
mod tests {
    use super::super::ASKED;
    use super::super::tests::scope;
    use super::*;
    use trainyard_proto::v1::{
        AutoScaleSettings, AzureFileShareReference, MountVolumes, NodeSetup, ScaleSettings,
    };

    #[test]
    fn keys_that_clients_assume_are_always_present() {
        let empty = Cluster {
            name: "workspaces/w/clusters/c".to_owned(),
            node_class: "gpu-4".to_owned(),
            ..Cluster::default()
        };
        let shown = cluster(&empty, &scope());
        assert_eq!(shown["type"], "Microsoft.BatchAI/workspaces/clusters");
        let expected = json!({
            "vmSize": "gpu-4",
            "vmPriority": "dedicated",
            "userAccountSettings": {},
            "allocationState": "steady",
            "scaleSettings": {"manual": {"targetNodeCount": 0, "nodeDeallocationOption": "requeue"}},
            "currentNodeCount": 0,
            "nodeStateCounts": {
                "idleNodeCount": 0, "runningNodeCount": 0, "preparingNodeCount": 0, "unusableNodeCount": 0, "leavingNodeCount": 0
            },
        });
        // `errors` is absent: programs test for None.
        assert_eq!(shown["properties"], expected);
    }

    #[test]
    fn requested_values_are_returned() {
        let asked =
            r#"{"vmSize": "STANDARD_D1", "userAccountSettings": {"adminUserName": "demoUser"}}"#;
        let share = AzureFileShareReference {
            azure_file_url: "https://a.file.core.windows.net/s".to_owned(),
            relative_mount_path: "afs".to_owned(),
            ..AzureFileShareReference::default()
        };
        let made = Cluster {
            name: "workspaces/w/clusters/c".to_owned(),
            annotations: [(ASKED.to_owned(), asked.to_owned())].into(),
            node_setup: Some(NodeSetup {
                mount_volumes: Some(MountVolumes {
                    azure_file_shares: vec![share],
                    ..MountVolumes::default()
                }),
                ..NodeSetup::default()
            }),
            scale_settings: Some(ScaleSettings {
                auto_scale: Some(AutoScaleSettings {
                    maximum_node_count: 2,
                    ..AutoScaleSettings::default()
                }),
                ..ScaleSettings::default()
            }),
            ..Cluster::default()
        };
        let shown = cluster(&made, &scope());
        let shown = &shown["properties"];
        assert_eq!(shown["vmSize"], "STANDARD_D1");
        assert_eq!(shown["userAccountSettings"]["adminUserName"], "demoUser");
        assert_eq!(
            shown["scaleSettings"],
            json!({"autoScale": {"minimumNodeCount": 0, "maximumNodeCount": 2, "initialNodeCount": 0}})
        );
        let mount = &shown["nodeSetup"]["mountVolumes"]["azureFileShares"][0];
        assert_eq!(mount["credentials"], json!({}));
        assert_eq!(mount["fileMode"], "0777");
    }
}
