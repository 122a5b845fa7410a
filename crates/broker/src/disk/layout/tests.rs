use super::*;
use crate::config::{FixedPartitionOptions, PartitioningOptions};

fn options(brokers: u64, replication_factor: u32) -> Options {
    let mut options = Options::default();
    options.cluster.brokers = (0..brokers).map(|node| format!("{node}=b{node}:1")).collect();
    options.cluster.partitions = 2;
    options.cluster.replication_factor = replication_factor;
    options
}

fn fixed(sets: [&[&str]; 2]) -> Options {
    let mut options = options(3, 2);
    let entry = |(nodes, partition_id): (&&[&str], u32)| FixedPartitionOptions {
        partition_id,
        nodes: nodes.iter().map(ToString::to_string).collect(),
    };
    options.partitioning =
        PartitioningOptions { scheme: Scheme::Fixed, fixed: sets.iter().zip(1..).map(entry).collect() };
    options
}

fn layout(options: &Options) -> ConfiguredLayout {
    ConfiguredLayout::new(options, &seed(options, &options.validate().unwrap()).unwrap())
}

#[test]
fn the_seed_records_the_rankings_of_a_fixed_layout() {
    let record = |options: Options| seed(&options, &options.validate().unwrap()).unwrap().head.hand_ranked;
    assert_eq!(record(options(3, 2)), Some([].into()));
    assert_eq!(record(fixed([&["0", "1"], &["2=2", "1=1"]])), Some([PartitionId(2)].into()));
}

#[test]
fn a_changed_layout_is_refused_but_priorities_may_change() {
    let folder = tempfile::tempdir().unwrap();
    let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
    let stored = layout(&options(3, 2));
    assert!(!stored.check(&data).unwrap(), "nothing is known yet");
    stored.store(&data).unwrap();
    assert!(stored.check(&data).unwrap());
    assert_eq!(bootstrapped_groups(&data).unwrap(), [SYSTEM_GROUP, PartitionId(1)]);
    // Round-robin gives 0, 1 and 1, 2.
    assert!(layout(&fixed([&["0=1", "1=2"], &["2=9", "1=3"]])).check(&data).unwrap(), "only priorities");
    let mut elsewhere = options(3, 2);
    elsewhere.cluster.brokers[2] = "2=moved:7".into();
    assert!(layout(&elsewhere).check(&data).unwrap(), "only an address");

    let path = folder.path().display().to_string();
    let table = [
        (
            options(4, 2),
            "cluster.brokers = 0, 1, 2, 3: data directory ",
            "bootstrapped with brokers 0, 1, 2; name",
        ),
        (
            options(3, 3),
            "cluster.replication_factor = 3: data directory ",
            "bootstrapped with 2; set cluster.replication_factor = 2",
        ),
        (
            fixed([&["0=2", "1=1"], &["0=2", "2=1"]]),
            "partitioning.fixed: puts partition 2 on brokers 0, 2, but data directory ",
            "bootstrapped with brokers 1, 2 for it; list those",
        ),
    ];
    for (options, begins, says) in table {
        let text = layout(&options).check(&data).unwrap_err().to_string();
        assert!(text.starts_with(begins) && text.contains(says) && text.contains(&path), "{text}");
        assert!(!text.contains('\n'), "{text}");
    }
    stored.check(&data).unwrap();
}

#[test]
fn a_changed_round_robin_placement_names_the_scheme() {
    let folder = tempfile::tempdir().unwrap();
    let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
    layout(&fixed([&["0=2", "1=1"], &["0=2", "2=1"]])).store(&data).unwrap();
    let text = layout(&options(3, 2)).check(&data).unwrap_err().to_string();
    assert!(text.starts_with("partitioning.scheme = \"auto\": puts partition 2 on brokers 1, 2"), "{text}");
    assert!(text.contains("set it to \"fixed\""), "{text}");
}

#[test]
fn a_log_that_names_other_voters_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
    let layout = layout(&options(3, 2));
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>().into_iter();
    let check =
        |given: &[u64], stored: &[u64]| layout.check_voters(&data, PartitionId(2), ids(given), ids(stored));
    assert!(check(&[2, 1], &[1, 2]).is_ok(), "their order is that of priorities");
    let text = check(&[1, 2], &[0, 2]).unwrap_err().to_string();
    assert!(text.contains("partition 2 on brokers 1, 2, but data directory"), "{text}");
}

#[test]
fn callers_with_another_layout_are_refused() {
    let fingerprint =
        |options: &Options| LayoutFingerprint::of(&seed(options, &options.validate().unwrap()).unwrap());
    let ours = fingerprint(&options(3, 2));
    let check = |agent: String| {
        let mut request = Request::new(());
        request.metadata_mut().insert("user-agent", agent.parse().unwrap());
        ours.check(request)
    };
    let mut elsewhere = options(3, 2);
    elsewhere.cluster.brokers[2] = "2=moved:7".into();
    for same in [&options(3, 2), &elsewhere, &fixed([&["0=1", "1=2"], &["2=9", "1=3"]])] {
        assert!(check(format!("evenkeel-wire/1-1 {} tonic/0.14", fingerprint(same))).is_ok());
    }
    assert!(check("evenkeel-wire/1-1 tonic/0.14".into()).is_ok());
    let mut other_cluster = options(3, 2);
    other_cluster.cluster.id = "other".into();
    let moved = fixed([&["0=2", "1=1"], &["0=2", "2=1"]]);
    for other in [&options(5, 2), &options(3, 3), &other_cluster, &moved] {
        let refused = check(fingerprint(other).to_string()).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        assert!(refused.message().contains(" this broker 3-2-2-"), "{refused}");
    }
}

#[test]
fn a_damaged_layout_is_refused_and_kept() {
    let folder = tempfile::tempdir().unwrap();
    let data = DataDirectory::open(folder.path(), "c", 0, 2).unwrap();
    std::fs::write(folder.path().join(LAYOUT_FILE), "{").unwrap();
    let text = layout(&options(3, 2)).check(&data).unwrap_err().to_string();
    assert!(text.contains("layout.json cannot be read"), "{text}");
}

#[test]
fn a_founder_of_a_grown_cluster_may_have_either_count() {
    let with_count = |partitions| {
        let mut options = options(3, 2);
        options.cluster.partitions = partitions;
        let validated = options.validate().unwrap();
        (seed(&options, &validated).unwrap(), options, validated)
    };
    let mut map = with_count(2).0;
    assert!(!has_later_count(&with_count(4).0, &map), "it has not grown yet");
    map.groups.extend_from_within(1..);
    map.head.growth =
        Some(evenkeel_cluster::map::Growth { first_count: 2, unfinished: [].into(), admitted: [].into() });
    for (count, is_later) in [(2, false), (4, true), (6, false)] {
        let (seed, options, validated) = with_count(count);
        assert_eq!(has_later_count(&seed, &map), is_later, "{count}");
        let mut call = Request::new(());
        call.metadata_mut().insert("user-agent", LayoutFingerprint::of(&seed).to_string().parse().unwrap());
        assert_eq!(LayoutFingerprint::check_count(&map, call).is_err(), is_later, "{count}");
        let warnings = crate::config::drift::warnings(&options, &validated, &map);
        assert_eq!(warnings.len(), usize::from(count == 6), "{warnings:?}");
        assert!(warnings.iter().all(|warning| warning.contains("the cluster map has 4")), "{warnings:?}");
    }
}

#[test]
fn a_founder_does_not_warn_of_ordinary_growth() {
    let options = options(2, 2);
    let validated = options.validate().unwrap();
    let mut map = seed(&options, &validated).unwrap();
    map.brokers.values_mut().last().unwrap().state = evenkeel_cluster::map::MemberState::Left;
    for (factor, expected) in [(3, 0), (1, 1)] {
        map.head.replication_factor = factor;
        let warnings = crate::config::drift::warnings(&options, &validated, &map);
        assert_eq!(warnings.len(), expected, "{warnings:?}");
    }
}
