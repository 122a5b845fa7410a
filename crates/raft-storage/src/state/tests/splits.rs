//! The only partition hands half of its keys to a second.

use evenkeel_protocol::internal::v1::import::Activate;
use evenkeel_protocol::internal::v1::split_entry::{Release, Seal, Step, Sweep};
use evenkeel_protocol::internal::v1::split_state::Phase;
use evenkeel_protocol::internal::v1::{Import, Routing, SplitEntry, SplitState};
use evenkeel_protocol::{Position, partition_of};

use super::snapshots::moved;
use super::*;
use crate::{MovingKeys, SplitSource};

const FIRST: u64 = 1_000;

/// Keys that this partition has afterwards, in order.
fn keys_of<const N: usize>(id: u32) -> [String; N] {
    let mut keys = (10..).map(|n| format!("k{n}")).filter(|key| partition_of(key.as_bytes(), 2).0 == id);
    std::array::from_fn(|_| keys.next().unwrap())
}

impl Partition {
    async fn waiting(store: &StateStore) -> Self {
        let mut child = Self { next: FIRST + 1, ..Self::open(store, 2) };
        let keys =
            SplitState { phase: Phase::Waiting.into(), first_count: 1, doublings: 1, ..Default::default() };
        child.machine.set_first_keys(keys).unwrap();
        child.machine.begin_with(membership(FIRST)).await.unwrap();
        child.step(Step::Begin(Default::default())).await;
        child
    }

    async fn command(&mut self, command: internal::Command) -> String {
        describe(&self.apply_entries(vec![entry(self.next, command.encode_to_vec().into())]).await[0])
    }

    async fn step(&mut self, step: Step) -> String {
        let entry = SplitEntry { first_count: 1, doublings: 1, attempt: 1, step: Some(step) };
        self.command(internal::Command { split: Some(Box::new(entry)), ..Default::default() }).await
    }

    async fn import(&mut self, import: Import) -> String {
        self.step(Step::Import(Import { number: self.reader.split().imports, ..import })).await
    }

    async fn source(&mut self) -> SplitSource {
        let source = self.reader.split_source(MovingKeys { child: 2, modulus: 2, rules: Vec::new() });
        self.step(Step::Unseal(Default::default())).await;
        source
    }

    async fn run(&mut self, commands: String) -> Vec<String> {
        self.apply(&commands.split(", ").collect::<Vec<_>>()).await
    }

    fn events(&self, after: u64) -> usize {
        self.reader.changes(Position(after), b"", 99, usize::MAX).unwrap().events.len()
    }
}

#[tokio::test]
async fn the_child_gets_all_that_changes_at_any_moment_of_the_copy() {
    let ([a, b, c, d], [stays]) = (keys_of(2), keys_of(1));
    for moment in 0..7 {
        let (_dir, store) = open_store(small());
        let (mut parent, mut child) = (Partition::open(&store, 1), Partition::waiting(&store).await);
        parent.run(format!("put:5000 {a} x, ^p/1/5 put {b} x, #1.1 add {c} 1, put {stays} x")).await;
        let mut source = parent.source().await;
        for turn in 0..9 {
            if turn == moment {
                parent.run(format!("tick 0 3000, touch {a}, del {b}, ^p/2/7 #2.1 add {d} 1")).await;
            }
            child.import(source.scan(1).unwrap()).await;
        }
        assert!(
            source.has_scanned() && child.keys().is_empty() && child.reader.refuses(a.as_bytes()).is_some()
        );
        let before = [&a, &b, &c, &d].map(|key| parent.reader.get(key.as_bytes()).unwrap());
        parent.step(Step::Seal(Seal::default())).await;
        let last = source.changes(usize::MAX).unwrap();
        parent.run(format!("#3.1 put {stays} y")).await;
        assert_eq!(source.backlog_bytes(), 0);
        let activate = Some(Activate { sealed_at: parent.reader.split().sealed_at });
        child.import(Import { activate, ..last }).await;
        assert_eq!(child.reader.split().activated_at, child.next - 1);

        let after = [&a, &b, &c, &d].map(|key| child.reader.get(key.as_bytes()).unwrap());
        assert_eq!(after, before.map(|record| record.map(|record| Record { partition_id: 2, ..record })));
        let repeated = format!("#1.1 add {c} 1, ^p/2/7 #2.1 add {d} 1, ^p/1/4, ^p/2/6");
        assert_eq!(child.run(repeated).await, ["@3 v1", "@9 v1", "fenced by 5", "fenced by 7"]);
        assert_eq!((child.events(FIRST), child.reader.records_count(), child.reader.expiring()), (0, 3, 1));
    }
}

#[tokio::test]
async fn a_record_that_comes_and_goes_ahead_of_the_scan_is_not_copied() {
    let (([a, b], (_dir, store)), activate) = ((keys_of(2), open_store(small())), Some(Activate::default()));
    let (mut parent, mut child) = (Partition::open(&store, 1), Partition::waiting(&store).await);
    parent.run(format!("put {a} x")).await;
    let mut source = parent.source().await;
    child.import(source.scan(1).unwrap()).await;
    parent.run(format!("put {b} x")).await;
    child.import(source.changes(1).unwrap()).await;
    parent.run(format!("del {b}")).await;
    child.import(source.scan(1).unwrap()).await;
    child.import(Import { activate, ..source.changes(1).unwrap() }).await;
    assert_eq!(child.keys(), format!("{a}=x@1v1"));
    assert_eq!(child.reader.split().activated_at, 0, "without a seal, it may lack records");
}

#[tokio::test]
async fn a_parent_neither_serves_nor_expires_what_has_moved() {
    let (([moves], [stays]), (_dir, store)) = ((keys_of(2), keys_of(1)), open_store(small()));
    let mut parent = Partition::open(&store, 1);
    parent.run(format!("put:1000 {moves} x, put {stays} x")).await;
    parent.source().await;
    parent.step(Step::Seal(Seal::default())).await;
    let (_dir, other) = open_store(small());
    let mut parent = moved(&mut parent, &other, 1).await;
    let mut outcomes = parent.run(format!("put {moves} y, tick 0 9000 {moves}")).await;
    outcomes.push(parent.command(internal::Command { doublings: Some(0), ..Default::default() }).await);
    parent.step(Step::Release(Release { records: 1 })).await;
    let routing = Some(Box::new(Routing { version: 1, ..Routing::default() }));
    outcomes.push(parent.command(internal::Command { routing, ..Default::default() }).await);
    assert!(outcomes.iter().all(|outcome| outcome.starts_with("malformed")), "{outcomes:?}");

    parent.run(format!("tick 0 9000 {moves}")).await;
    assert_eq!(parent.keys(), format!("{stays}=x@2v1"));
    assert_eq!(parent.reader.hidden_keys(b"").unwrap(), (vec![moves.clone().into()], None));
    parent.step(Step::Sweep(Sweep { keys: vec![moves.into(), stays.clone().into()], last: true })).await;
    assert_eq!((parent.keys(), parent.events(2), parent.reader.expiring()), (format!("{stays}=x@2v1"), 0, 0));
    assert!(parent.reader.split().is_settled());
}

#[tokio::test]
async fn new_rules_prevent_the_seal_and_a_damaged_import_changes_nothing() {
    let (_dir, store) = open_store(small());
    let (mut parent, mut child) = (Partition::open(&store, 1), Partition::waiting(&store).await);
    parent.source().await;
    let routing = Some(Box::new(Routing { version: 1, ..Routing::default() }));
    parent.command(internal::Command { routing, ..Default::default() }).await;
    parent.step(Step::Seal(Seal { routing_version: 0 })).await;
    assert!(parent.reader.split().serves(0));

    let records = vec![internal::import::Record { key: "k".into(), stored: "short".into() }];
    let outcome =
        child.import(Import { records, activate: Some(Activate::default()), ..Import::default() }).await;
    assert!(outcome.starts_with("malformed") && child.reader.split().is_waiting(), "{outcome}");
}

#[tokio::test]
async fn only_batches_that_a_doubling_breaks_are_noted() {
    let (([moves], [stays, too]), (_dir, store)) = ((keys_of(2), keys_of(1)), open_store(small()));
    let mut parent = Partition::open(&store, 1);
    parent.run(format!("put:9000 {moves} x, put:9000 {stays} x, touch {moves} ; touch {stays}")).await;
    parent.run(format!("del {moves} @1 ; del {stays} @2, put {stays} x ; get {stays}")).await;
    assert_eq!(parent.reader.torn_batch(), None);
    parent.run(format!("put {stays} x ; put {too} x ; put {moves} x, put {stays} x ; put {too} x")).await;
    let torn = parent.reader.torn_batch().unwrap();
    assert_eq!((torn.position, torn.shared_bits, torn.keys), (6, 0, vec![stays.into(), moves.into()]));
}

#[tokio::test]
async fn plain_deletes_and_failed_conditions_count_as_batches() {
    let (([moves], [stays]), (_dir, store)) = ((keys_of(2), keys_of(1)), open_store(small()));
    let mut parent = Partition::open(&store, 1);
    parent.run(format!("put:9000 {moves} x, put:9000 {stays} x, del {moves} ; del {stays}")).await;
    assert_eq!(parent.reader.torn_batch().unwrap().position, 3);
    parent.run(format!("put {stays} x exists ; put {moves} x")).await;
    assert_eq!(parent.reader.torn_batch().unwrap().position, 4);
}
