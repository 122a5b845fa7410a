use super::*;

/// What release 0.3.0 stores: partition 1 is moving from broker 0 to broker 2.
const STORED: &str = r#"{
    "head": {"version": 7, "cluster_uuid": null, "cluster_id": "test", "layout": "x", "replication_factor": 2,
             "leader_zones": ["a"], "exporting": "soft_paused"},
    "brokers": {"0": {"uuid": "u", "address": "h:1", "zone": "a", "state": "leaving"},
                "1": {"uuid": "", "address": "h:2", "zone": "", "state": "active"},
                "2": {"uuid": "", "address": "h:3", "zone": "", "state": "active"},
                "3": {"uuid": "", "address": "h:4", "zone": "", "state": "waiting"},
                "4": {"uuid": "", "address": "h:5", "zone": "", "state": "left"}},
    "groups": [{"replicas": [{"node": 1, "priority": 1, "since": 0}]},
               {"replicas": [{"node": 0, "priority": 2, "since": 0}, {"node": 1, "priority": 1, "since": 3}],
                "target": [{"node": 2, "priority": 2, "since": 7}, {"node": 1, "priority": 1, "since": 3}]}]
}"#;

fn stored() -> ClusterMap {
    ClusterMap::decode(&EncodedMap { json: STORED.into() }).unwrap().unwrap()
}

#[test]
fn the_stored_form_does_not_change() {
    let written: serde_json::Value = serde_json::from_slice(&stored().encode().json).unwrap();
    assert_eq!(written, serde_json::from_str::<serde_json::Value>(STORED).unwrap());
}

#[test]
fn an_empty_record_of_rankings_differs_from_none() {
    assert_eq!(stored().head.hand_ranked, None);
    for (json, ids) in [("[]", vec![]), ("[1]", vec![PartitionId(1)])] {
        let json = STORED.replace(r#""layout""#, &format!(r#""hand_ranked": {json}, "layout""#));
        let map = ClusterMap::decode(&EncodedMap { json: json.into() }).unwrap().unwrap();
        assert_eq!(map.head.hand_ranked, Some(BTreeSet::from_iter(ids)));
        assert_eq!(ClusterMap::decode(&map.encode()), Ok(Some(map)));
    }
}

#[test]
fn during_a_move_both_brokers_hold_the_replica() {
    let map = stored();
    let group = map.group(PartitionId(1)).unwrap();
    assert_eq!(group.placed().map(|placed| placed.node.0).collect::<Vec<_>>(), [0, 1, 2]);
    assert_eq!(group.incoming(), Some(Placed { node: NodeId(2), priority: Priority(2), since: 7 }));
    assert_eq!(group.outgoing().map(|placed| placed.node), Some(NodeId(0)));
    let held = |node| map.placed_on(NodeId(node)).map(|(id, _)| id.0).collect::<Vec<_>>();
    assert_eq!([held(0), held(1), held(2), held(3)], [vec![1], vec![0, 1], vec![1], vec![]]);
    let settled = map.group(SYSTEM_GROUP).unwrap();
    assert_eq!((settled.incoming(), settled.outgoing()), (None, None));
}

#[test]
fn waiting_and_left_brokers_are_no_members() {
    assert_eq!(stored().members().map(|(node, _)| node.0).collect::<Vec<_>>(), [0, 1, 2]);
}

#[test]
fn a_damaged_map_is_refused() {
    let damages: [fn(&mut ClusterMap); 5] = [
        |map| map.groups.truncate(1),
        |map| map.groups[0].replicas.clear(),
        |map| map.groups[1].target = Some(Vec::new()),
        |map| map.groups[1].replicas[0].node = NodeId(1),
        |map| map.brokers.retain(|node, _| node.0 != 2),
    ];
    for (case, damage) in damages.into_iter().enumerate() {
        let mut map = stored();
        damage(&mut map);
        assert!(ClusterMap::decode(&map.encode()).is_err(), "case {case}");
    }
    assert!(ClusterMap::decode(&EncodedMap { json: STORED[..40].into() }).is_err());
    assert_eq!(ClusterMap::decode(&EncodedMap::default()), Ok(None));
}

#[test]
fn an_accepted_loss_keeps_its_stored_form_and_outlasts_moves() {
    let json = r#"{"replicas":[{"node":1,"priority":1,"since":9}],"refounding":{"losses":2,"version":9,"founders":{"1":"u"}}}"#;
    let entry: GroupEntry = serde_json::from_str(json).unwrap();
    assert_eq!(serde_json::to_string(&entry).unwrap(), json);
    assert_eq!(entry.settled_on(Vec::new()).first_index(), 140_737_488_355_328);
}

fn grown(first_count: u32, count: usize, unfinished: &[u32], admitted: &[u32]) -> ClusterMap {
    let mut map = stored();
    let [unfinished, admitted] =
        [unfinished, admitted].map(|ids| ids.iter().copied().map(PartitionId).collect());
    map.head.growth = Some(Growth { first_count, unfinished, admitted });
    map.groups.resize(count + 1, map.groups[0].clone());
    map
}

#[test]
fn growth_must_fit_the_groups() {
    let sound = grown(3, 12, &[7, 12], &[7]);
    assert_eq!((0..30).filter(|count| sound.can_have(*count)).collect::<Vec<_>>(), [3, 6, 12, 24]);
    assert_eq!(ClusterMap::decode(&sound.encode()), Ok(Some(sound)));
    for unsound in [
        grown(0, 2, &[], &[]),
        grown(3, 3, &[], &[]),
        grown(3, 9, &[], &[]),
        grown(3, 12, &[6], &[]),
        grown(3, 12, &[13], &[]),
        grown(3, 12, &[7], &[8]),
    ] {
        assert!(unsound.check().is_err(), "{:?}", unsound.head.growth);
    }
}

#[test]
fn restored_children_undo_no_later_change() {
    let (mut rolled_back, mut expected) = (stored(), grown(1, 2, &[2], &[]));
    rolled_back.groups[1].target = None;
    rolled_back.restore_children(&expected);
    expected.groups[1].target = None;
    assert_eq!(rolled_back, expected);
}
