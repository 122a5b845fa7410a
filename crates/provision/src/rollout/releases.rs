//! Decides which releases may replace each other while the cluster runs, and when its version is held. Pure.

use evenkeel_protocol::ClusterVersion;
use evenkeel_protocol::v1::TopologyResponse;

use super::observed::Reports;
use crate::inventory::Inventory;

/// The oldest release that `deploy` installs, and that runs beside this one.
const LAST_RELEASE: &str = "0.8.0";

/// The release's minor number, as a cluster version. `None` for a release after 0.x, which is newer than any of those.
pub fn release_of(version: &str) -> Option<ClusterVersion> {
    version.split('-').next()?.parse().ok()
}

fn is_too_old(version: &str) -> bool {
    release_of(version).is_some_and(|release| Some(release) < release_of(LAST_RELEASE))
}

/// The upgrade that works from every release. `folder` is the folder's path.
fn stopped_upgrade(folder: &str) -> String {
    format!(
        "To upgrade, take a backup, which is the only way back; run `sudo systemctl stop evenkeel-broker` on every \
         machine, and stop separate gateways; remove `version_max` from cluster.toml and the settings if it is below {}; \
         and run `evenkeel deploy {folder} --binary FILE` with the new release. See \"Upgrade from a release before \
         {LAST_RELEASE}\" in docs/releases.md",
        ClusterVersion::OLDEST
    )
}

fn not_rolling(cause: &str, folder: &str) -> String {
    format!(
        "{cause}, and a rolling upgrade needs release {LAST_RELEASE} or later at cluster version {}. {}",
        ClusterVersion::OLDEST,
        stopped_upgrade(folder)
    )
}

/// Why the folder's hold rules out a deployment.
pub fn refused_hold(inventory: &Inventory, folder: &str) -> Option<String> {
    let hold = release_of(inventory.version_max.as_ref()?).filter(|hold| *hold < ClusterVersion::OLDEST)?;
    Some(not_rolling(&format!("cluster.toml holds the cluster version at {hold}"), folder))
}

/// Why the binaries that the machines have, or are to get, rule out a deployment. A stopped broker may have any release.
pub fn refused_machines(inventory: &Inventory, reports: &Reports, folder: &str) -> Option<String> {
    reports.iter().find_map(|(node, report)| {
        let host = &inventory.hosts[*node as usize];
        if is_too_old(&report.version) {
            return Some(format!(
                "{host} is to run release {}, and this program deploys {LAST_RELEASE} or later; deploy with that release's \
                 own `evenkeel`, or upgrade. {}",
                report.version,
                stopped_upgrade(folder)
            ));
        }
        let running = report.installed_version.as_ref().filter(|release| report.is_serving && is_too_old(release))?;
        Some(not_rolling(&format!("{host} runs release {running}"), folder))
    })
}

/// Why the brokers that a gateway reaches rule out a new binary. This also covers skipped machines, and brokers whose
/// file was replaced while they ran.
pub fn refused_cluster(topology: &TopologyResponse, folder: &str) -> Option<String> {
    let version = release_of(&topology.cluster_version).filter(|version| *version < ClusterVersion::OLDEST);
    topology.brokers.iter().filter(|broker| broker.reachable).find_map(|broker| {
        let cause = if is_too_old(&broker.version) {
            format!("broker {} runs release {}", broker.node_id, broker.version)
        } else {
            format!("the cluster runs at version {}", version?)
        };
        Some(not_rolling(&cause, folder))
    })
}

/// The cluster version that a gateway reports. Brokers that start raise one below the oldest, so no hold is lower.
pub fn reported_version(topology: &TopologyResponse) -> Option<ClusterVersion> {
    Some(release_of(&topology.cluster_version)?.max(ClusterVersion::OLDEST))
}

/// The highest version that a cluster which does not respond can have: it passes neither its hold nor its oldest member.
/// As in [`reported_version`], it is at least the oldest.
pub fn version_at_most(inventory: &Inventory, reports: &Reports) -> Option<ClusterVersion> {
    let installed =
        reports.values().filter(|report| report.has_data).flat_map(|report| &report.installed_version);
    let lowest = installed.chain(&inventory.version_max).filter_map(|version| release_of(version)).min()?;
    Some(lowest.clamp(ClusterVersion::OLDEST, ClusterVersion::NEWEST))
}

/// Whether brokers of `release` may raise the cluster version above `current`, which would end the way back.
///
/// Not every release has a cluster version of its own. This program knows that only of releases up to its own.
pub fn may_raise(release: Option<ClusterVersion>, current: ClusterVersion) -> bool {
    let own: Option<ClusterVersion> = env!("CARGO_PKG_VERSION").parse().ok();
    match release {
        Some(release) if Some(release) <= own => release.min(ClusterVersion::NEWEST) > current,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::Broker;

    use super::*;
    use crate::machine::report::Report;

    const OWN: &str = env!("CARGO_PKG_VERSION");

    fn inventory(hold: Option<&str>) -> Inventory {
        let hosts = vec!["a".into(), "b".into()];
        Inventory { hosts, version_max: hold.map(str::to_owned), ..Inventory::default() }
    }

    /// Machines that are to run `wanted`, each with its installed release and whether it serves.
    fn reports(wanted: &str, machines: [(&str, bool); 2]) -> Reports {
        let report = |(installed, is_serving): (&str, bool)| Report {
            version: wanted.into(),
            installed_version: Some(installed.into()),
            is_serving,
            has_data: true,
            ..Report::default()
        };
        (0..).zip(machines.map(report)).collect()
    }

    #[track_caller]
    fn assert_refusal(refusal: Option<String>, cause: Option<&str>) {
        assert_eq!(refusal.as_ref().and_then(|text| text.split(',').next()), cause);
        assert!(
            refusal
                .is_none_or(|text| text.contains("`sudo systemctl stop evenkeel-broker` on every machine"))
        );
    }

    #[test]
    fn an_old_release_is_replaced_only_while_all_its_brokers_are_stopped() {
        for (wanted, machines, cause) in [
            (OWN, [(LAST_RELEASE, true); 2], None),
            (LAST_RELEASE, [(OWN, true); 2], None),
            (OWN, [("0.10.0", true), ("1.0.0", true)], None),
            (OWN, [("0.7.0", true); 2], Some("a runs release 0.7.0")),
            (OWN, [("0.4.0", false), ("0.4.0", true)], Some("b runs release 0.4.0")),
            (OWN, [("0.4.0", false); 2], None),
            // The start of all brokers was interrupted.
            (OWN, [(OWN, true), ("0.4.0", false)], None),
            ("0.7.0", [(OWN, true); 2], Some("a is to run release 0.7.0")),
        ] {
            assert_refusal(refused_machines(&inventory(None), &reports(wanted, machines), "prod"), cause);
        }
    }

    #[test]
    fn a_hold_below_the_oldest_version_is_refused() {
        for (hold, cause) in [
            (None, None),
            (Some("0.5"), None),
            (Some("0.4"), Some("cluster.toml holds the cluster version at 0.4")),
        ] {
            assert_refusal(refused_hold(&inventory(hold), "prod"), cause);
        }
    }

    #[test]
    fn only_brokers_that_run_count_in_a_topology() {
        for (release, version, reachable, cause) in [
            (LAST_RELEASE, "0.5", true, None),
            (LAST_RELEASE, "0.4", true, Some("the cluster runs at version 0.4")),
            ("0.7.0", "0.5", true, Some("broker 0 runs release 0.7.0")),
            ("0.4.0", "0.4", false, None),
        ] {
            let brokers = vec![Broker { version: release.into(), reachable, ..Broker::default() }];
            let topology =
                TopologyResponse { cluster_version: version.into(), brokers, ..TopologyResponse::default() };
            assert_refusal(refused_cluster(&topology, "prod"), cause);
            assert_eq!(reported_version(&topology), Some(ClusterVersion::OLDEST));
        }
    }

    #[test]
    fn a_stopped_cluster_of_an_old_release_gets_no_hold_that_brokers_refuse() {
        let stopped = reports(OWN, [("0.4.0", false); 2]);
        assert_eq!(version_at_most(&inventory(None), &stopped), Some(ClusterVersion::OLDEST));
    }

    #[test]
    fn only_a_release_with_a_higher_cluster_version_is_held_back() {
        for (release, expected) in [(LAST_RELEASE, false), (OWN, false), ("0.99.0", true), ("1.0.0", true)] {
            assert_eq!(may_raise(release_of(release), ClusterVersion::NEWEST), expected, "{release}");
        }
    }
}
