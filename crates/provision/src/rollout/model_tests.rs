//! Runs the pure parts of `deploy` against a model of machines and their cluster, through seeded sequences of edits,
//! reverts, stale copies, interruptions and dead machines.
//!
//! In the model, any three members share a partition. So a cluster serves while at most one member does not work.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::changes::MapBrokerState::{self, Active, Leaving, Left, Waiting};
use evenkeel_api::changes::{ChangeRequest, Map, MapBroker};
use evenkeel_api::health::{Assessment, Finding, FindingKind, State};
use evenkeel_api::restart_risk::{GroupRisk, RestartRisk, RiskReason};
use evenkeel_transport::hashed;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::checks;
use super::observed::{Reports, RunningChange, View};
use super::plan::{self, Step};
use super::restart::{Clearance, clearance, repair_clearance};
use crate::history::{self, CONTENT_DIGITS, Installed, Lineage};
use crate::inventory::Inventory;
use crate::machine::report::{BackupState, Report};
use crate::{files, token_file};

const SEEDS: u64 = 400;
const EVENTS: usize = 40;
/// With this setting a broker runs, but its peers do not reach it.
const ISOLATED: u32 = 1;
/// With this one it has no gateway. All others are harmless.
const NO_GATEWAY: u32 = 2;

/// Somebody's copy of the folder.
#[derive(Clone, Default)]
struct Folder {
    inventory: Inventory,
    setting: u32,
    tokens: String,
    history: Vec<String>,
}

impl Folder {
    fn save(&mut self) -> Lineage {
        let digest = files::digest(format!("{:?} {} {}", self.inventory, self.setting, self.tokens));
        history::advance(&mut self.history, &digest[..CONTENT_DIGITS]);
        Lineage { history: self.history.clone(), ..Lineage::default() }
    }
}

#[derive(Clone, Default)]
struct Machine {
    is_dead: bool,
    /// The setting with which its broker runs, if it does.
    running: Option<u32>,
    has_data: bool,
    has_backed_up: bool,
    installed: Installed,
    tokens: String,
    bundle_tokens: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Ending {
    Stale,
    Refused,
    /// A step has timed out, or was interrupted.
    Stopped,
    Differs,
    Deployed,
}

#[derive(Clone, Default)]
struct World {
    machines: BTreeMap<u64, Machine>,
    map: BTreeMap<u64, MapBrokerState>,
    factor: u32,
    change: Option<ChangeRequest>,
    is_balanced: bool,
    /// The names of the tokens that any machine has ever read as revoked.
    revoked: BTreeSet<String>,
}

impl World {
    fn founded(count: u64) -> (Self, Folder) {
        let mut folder = Folder::default();
        folder
            .inventory
            .set_founders(&(0..count).map(|node| format!("h{node}")).collect::<Vec<_>>())
            .unwrap();
        let map = (0..count).map(|node| (node, Active)).collect();
        let mut world = Self { map, factor: folder.inventory.replication_factor, ..Self::default() };
        assert_eq!(world.deploy(&mut folder, usize::MAX), Ending::Deployed);
        (world, folder)
    }

    fn members(&self) -> Vec<u64> {
        self.map
            .iter()
            .filter(|(_, state)| matches!(state, Active | Leaving))
            .map(|(node, _)| *node)
            .collect()
    }

    fn works(&self, node: u64) -> bool {
        self.machines[&node].running.is_some_and(|setting| setting != ISOLATED)
    }

    fn serves(&self) -> bool {
        self.members().iter().filter(|node| !self.works(**node)).count() <= usize::from(self.factor == 3)
    }

    fn has_gateway(&self) -> bool {
        self.machines.values().any(|machine| machine.running.is_some_and(|setting| setting != NO_GATEWAY))
    }

    /// The operator passes the flag only where `deploy` asks for it.
    fn allows_downtime(&self) -> bool {
        self.factor < 3 || !self.has_gateway()
    }

    fn risk(&self, node: u64) -> RestartRisk {
        let members = self.members();
        let recovered = !members.contains(&node) || self.works(node) && self.serves();
        let reason = match self.factor {
            _ if !members.contains(&node) => None,
            3 => members
                .iter()
                .any(|other| *other != node && !self.works(*other))
                .then_some(RiskReason::NoMajority),
            _ => Some(RiskReason::OnlyReplica),
        };
        let partitions =
            vec![GroupRisk { reason: reason.map(Into::into), recovered, ..GroupRisk::default() }];
        RestartRisk { safe: reason.is_none(), recovered, partitions, ..RestartRisk::default() }
    }

    fn view(&self, reports: &Reports) -> View {
        let risks = reports
            .iter()
            .filter(|(_, report)| report.is_serving)
            .map(|(node, _)| (*node, self.risk(*node)))
            .collect();
        if !self.has_gateway() {
            return View { risks, ..View::default() };
        }
        let broker = |(&node_id, &state): (&u64, &MapBrokerState)| MapBroker {
            node_id,
            address: format!("h{node_id}:1"),
            zone: String::new(),
            state: state.into(),
            reachable: self.works(node_id),
            replicas: 0,
            leaders: 0,
            bytes: 0,
        };
        let outage =
            (!self.serves()).then(|| Finding::new(FindingKind::Leaderless, State::Unhealthy, "", ""));
        let running =
            self.change.clone().map(|request| RunningChange { id: 1, summary: String::new(), request });
        View {
            health: Some(Assessment {
                partitions: 1,
                balanced: self.is_balanced,
                problems: Vec::from_iter(outage),
                ..Assessment::default()
            }),
            map: Some(Map {
                replication_factor: self.factor,
                brokers: self.map.iter().map(broker).collect(),
                ..Map::default()
            }),
            changes: self.serves().then(|| Vec::from_iter(running)),
            risks,
            ..View::default()
        }
    }

    /// Skips the dead machines. `None` if one of the others refuses the copy.
    fn survey(&mut self, folder: &Folder) -> Option<(Reports, View)> {
        let (lineage, mut reports) = (folder.clone().save(), Reports::new());
        for (node, _) in folder.inventory.members() {
            let machine = self.machines.entry(node).or_default();
            if machine.is_dead {
                continue;
            }
            if !machine.installed.admits(&lineage) {
                return None;
            }
            let tokens = token_file::merge(&machine.bundle_tokens, &machine.tokens, &folder.tokens);
            let report = Report {
                is_installed: machine.has_data,
                has_data: machine.has_data,
                is_recorded: machine.installed.has_content_of(&lineage),
                is_serving: machine.running.is_some(),
                files: Vec::from_iter(
                    (!token_file::are_equivalent(&tokens, &machine.tokens)).then(|| "tokens".into()),
                ),
                restart_for: Vec::from_iter(
                    machine.running.filter(|setting| *setting != folder.setting).map(|_| "setting".into()),
                ),
                backup: if machine.has_backed_up { BackupState::Proven } else { BackupState::Unproven },
                edited_tokens: Some(tokens),
                ..Report::default()
            };
            reports.insert(node, report);
        }
        let view = self.view(&reports);
        Some((reports, view))
    }

    fn machine(&mut self, node: u64) -> &mut Machine {
        self.machines.entry(node).or_default()
    }

    fn install(&mut self, node: u64, folder: &mut Folder, starts: bool) {
        let machine = self.machines.get_mut(&node).unwrap();
        machine.installed = machine.installed.after(&folder.save());
        machine.tokens = token_file::merge(&machine.bundle_tokens, &machine.tokens, &folder.tokens);
        machine.bundle_tokens.clone_from(&folder.tokens);
        self.revoked.extend(
            token_file::entries(&machine.tokens)
                .filter(|entry| entry.is_revoked)
                .map(|entry| entry.name.to_owned()),
        );
        if starts {
            (machine.running, machine.has_data, self.is_balanced) = (Some(folder.setting), true, false);
            self.map.entry(node).or_insert(Waiting);
        }
    }

    /// Stops a broker for the deployment, which must never cost a quorum that could be kept.
    fn stop(&mut self, node: u64) {
        let served = self.serves() && self.has_gateway();
        self.machine(node).running = None;
        assert!(self.serves() || !served || self.factor < 3, "stopping broker {node} has cost the quorum");
    }

    fn set_states(&mut self, request: &ChangeRequest, added: MapBrokerState, removed: MapBrokerState) {
        self.map.extend(request.add.iter().map(|node| (*node, added)));
        for node in &request.remove {
            self.map
                .entry(*node)
                .and_modify(|state| *state = if matches!(state, Waiting | Left) { Left } else { removed });
        }
    }

    /// `None` if the change is stalled.
    fn finish_change(&mut self) -> Option<()> {
        let Some(request) = self.change.clone() else { return Some(()) };
        (self.serves() && request.add.iter().all(|node| self.works(*node))).then_some(())?;
        self.set_states(&request, Active, Left);
        (self.factor, self.change) = (request.replication_factor.unwrap_or(self.factor), None);
        Some(())
    }

    /// `None` if it times out, or if `budget` runs out, which is an interruption.
    fn perform(
        &mut self,
        step: &Step,
        folder: &mut Folder,
        reports: &Reports,
        budget: &mut usize,
    ) -> Option<()> {
        let mut tick = || budget.checked_sub(1).map(|left| *budget = left);
        let responds = (self.has_gateway() && self.serves()).then_some(());
        match step {
            Step::Update(nodes) | Step::Start(nodes) => {
                for node in nodes {
                    tick()?;
                    self.install(*node, folder, matches!(step, Step::Start(_)));
                }
            }
            Step::Change => {
                responds?;
                if let Some(request) =
                    self.change.take_if(|request| plan::contradicts(request, &folder.inventory, reports))
                {
                    self.set_states(&request, Waiting, Active);
                }
                self.finish_change()?;
                if let Some(request) = plan::membership(&folder.inventory, reports, &self.view(reports)) {
                    let staying = self.members().iter().filter(|node| !request.remove.contains(node)).count();
                    (staying + request.add.len() >= self.factor as usize
                        && request.add.iter().all(|node| self.works(*node)))
                    .then_some(())?;
                    self.set_states(&request, Active, Leaving);
                    self.change = Some(request);
                    tick()?;
                    self.finish_change()?;
                }
            }
            Step::Uninstall(node) => {
                assert!(!self.members().contains(node), "broker {node} is uninstalled while it has replicas");
                self.stop(*node);
                tick()?;
                folder.inventory.mark_left(*node);
                reports.keys().for_each(|node| self.install(*node, folder, false));
            }
            Step::Repair(node) if !self.view(reports).needs_repair(*node) => {}
            Step::Restart(node) if self.machines[node].running == Some(folder.setting) => {}
            Step::Repair(node) | Step::Restart(node) => {
                let cleared = match step {
                    Step::Repair(_) => repair_clearance(&self.view(reports), *node, self.allows_downtime()),
                    _ => clearance(Some(&self.risk(*node)), self.allows_downtime()),
                };
                (cleared != Clearance::Denied).then_some(())?;
                self.stop(*node);
                tick()?;
                self.install(*node, folder, true);
                (cleared == Clearance::Outage || self.risk(*node).recovered).then_some(())?;
            }
            Step::Rebalance => self.is_balanced = responds.map(|()| true)?,
            Step::Backup(nodes) => {
                responds?;
                nodes.iter().for_each(|node| self.machine(*node).has_backed_up = true);
            }
            Step::ReplaceCa => unreachable!("the model has one CA"),
            Step::StopFormer(_) => unreachable!("the model has one cluster"),
        }
        Some(())
    }

    fn deploy(&mut self, folder: &mut Folder, mut budget: usize) -> Ending {
        let Some((reports, _)) = self.survey(folder) else { return Ending::Stale };
        let base = folder.tokens.clone();
        for edited in reports.values().flat_map(|report| &report.edited_tokens) {
            folder.tokens = token_file::merge(&base, edited, &folder.tokens);
        }
        let Some((reports, view)) = self.survey(folder) else { return Ending::Stale };
        if !checks::objections(&folder.inventory, &reports, &view, "prod", self.allows_downtime()).is_empty()
        {
            return Ending::Refused;
        }
        let steps = plan::steps(&folder.inventory, &reports, &view);
        println!("  {steps:?}");
        if steps.iter().try_for_each(|step| self.perform(step, folder, &reports, &mut budget)).is_none() {
            return Ending::Stopped;
        }
        let (reports, view) = self.survey(folder).unwrap();
        if !checks::differences(&folder.inventory, &reports, &view, false).is_empty() {
            return Ending::Differs;
        }
        assert!(self.serves() && self.has_gateway() && self.change.is_none(), "\"deployed\" is not true");
        for node in reports.keys() {
            let machine = &self.machines[node];
            assert!(
                machine.running == Some(folder.setting) && machine.has_backed_up && self.map[node] == Active
            );
            assert!(token_file::are_equivalent(&machine.tokens, &folder.tokens));
        }
        Ending::Deployed
    }
}

/// One edit by the operator. Returns the name of the token that it revokes.
fn edit(folder: &mut Folder, copies: &[Folder], random: &mut StdRng) -> Option<String> {
    let inventory = &mut folder.inventory;
    let host = inventory.present().choose(random).unwrap().1.to_owned();
    match random.random_range(0..8) {
        0 => folder.setting = random.random_range(0..6),
        1 => {
            let name = format!("t{}", random.random::<u32>());
            folder.tokens = token_file::append(&folder.tokens, &format!("{name} read {}", hashed(&name)));
        }
        2 => {
            let name = token_file::entries(&folder.tokens).choose(random)?.name.to_owned();
            folder.tokens = token_file::revoke(&folder.tokens, |entry| entry.name == name);
            return Some(name);
        }
        3 => folder.tokens.clear(),
        4 => {
            let reverted = copies.iter().choose(random)?;
            (folder.setting, folder.tokens) = (reverted.setting, reverted.tokens.clone());
        }
        5 => drop(inventory.add(&format!("h{}", inventory.hosts.len()))),
        6 if inventory.members().count() > 3 => inventory.remove(&host).unwrap(),
        // Takes a removal back, if there is one.
        _ => drop(inventory.add(&host)),
    }
    None
}

/// Returns how its deployments have ended.
fn run(seed: u64) -> BTreeSet<Ending> {
    let random = &mut StdRng::seed_from_u64(seed);
    let (mut world, mut folder) = World::founded([1, 3, 3, 4][seed as usize % 4]);
    let (mut copies, mut asked, mut endings) = (vec![folder.clone()], BTreeSet::new(), BTreeSet::new());
    for _ in 0..EVENTS {
        let node = folder.inventory.present().choose(random).unwrap().0;
        match random.random_range(0..12) {
            0..5 => asked.extend(edit(&mut folder, &copies, random)),
            5 => world.machine(node).running = None,
            6 if world.machines.values().any(|machine| machine.is_dead) => {
                world.machines.values_mut().for_each(|machine| machine.is_dead = false)
            }
            6 => (world.machine(node).is_dead, world.machine(node).running) = (true, None),
            7 => {
                // A colleague changes an older copy. If that is admitted, it has seen what every machine has.
                let mut copy = copies.iter().choose(random).unwrap().clone();
                let has_missed = |node: u64| {
                    world.machines.get(&node).is_some_and(|machine| {
                        !machine.is_dead
                            && machine.has_data
                            && !copy.history.contains(&machine.installed.state)
                    })
                };
                let is_stale = copy.inventory.members().any(|(node, _)| has_missed(node));
                copy.setting = u32::MAX;
                assert_eq!(world.clone().survey(&copy).is_none(), is_stale);
                endings.extend(is_stale.then(|| world.deploy(&mut copy, usize::MAX)));
            }
            _ => {
                let budget = if random.random() { random.random_range(0..6) } else { usize::MAX };
                let ending = world.deploy(&mut folder, budget);
                assert_ne!(ending, Ending::Stale, "the newest copy is refused");
                endings.insert(ending);
                copies.push(folder.clone());
            }
        }
    }
    // The operator corrects the setting, and follows the remedy for a broker that has left already.
    folder.setting = 0;
    world.machines.values_mut().for_each(|machine| machine.is_dead = false);
    for (node, _) in folder.inventory.clone().members().filter(|(node, _)| world.map.get(node) == Some(&Left))
    {
        folder.inventory.mark_left(node);
        folder.inventory.add(&format!("h{}", folder.inventory.hosts.len())).unwrap();
    }
    // `deploy` does not touch a machine that is leaving, so the operator repairs those that the quorum needs.
    for node in world
        .members()
        .into_iter()
        .filter(|node| folder.inventory.leaving.contains(node))
        .skip(usize::from(world.factor == 3))
    {
        world.machine(node).running = Some(0);
    }
    assert_eq!(world.deploy(&mut folder, usize::MAX), Ending::Deployed);
    let (reports, view) = world.survey(&folder).unwrap();
    assert_eq!(plan::steps(&folder.inventory, &reports, &view), [], "a second plan");
    assert_eq!(world.members(), Vec::from_iter(reports.into_keys()));
    assert!(world.factor == 3 || world.members().len() < 3);
    assert!(world.revoked.is_subset(&asked), "a token was revoked unasked");
    endings
}

#[test]
fn the_newest_folder_converges_after_any_sequence() {
    let seeds = (0..SEEDS).inspect(|seed| println!("seed {seed}"));
    let endings: BTreeSet<Ending> = seeds.flat_map(run).collect();
    assert!(
        endings.is_superset(&[Ending::Stale, Ending::Refused, Ending::Stopped, Ending::Deployed].into()),
        "{endings:?}"
    );
}

#[test]
fn a_dead_machine_is_replaced_before_any_restart() {
    let (mut world, mut folder) = World::founded(3);
    *world.machine(0) = Machine { is_dead: true, ..Machine::default() };
    folder.setting = 9;
    assert_eq!(world.deploy(&mut folder, usize::MAX), Ending::Refused);
    folder.inventory.add("h3").unwrap();
    folder.inventory.remove("h0").unwrap();
    assert_eq!(world.deploy(&mut folder, usize::MAX), Ending::Deployed);
}

#[test]
fn a_cluster_without_a_quorum_is_not_deployed() {
    let (mut world, folder) = World::founded(3);
    (1..3).for_each(|node| *world.machine(node) = Machine { is_dead: true, ..Machine::default() });
    let (reports, view) = world.survey(&folder).unwrap();
    assert!(checks::differences(&folder.inventory, &reports, &view, false)[0].contains("does not serve"));
    assert!(checks::lasting_outage(&reports, &view).is_some());
}

#[test]
fn a_folder_that_does_not_fit_the_machines_is_refused() {
    let (mut world, mut folder) = World::founded(4);
    folder.inventory.uuid = Some("ours".into());
    let (reports, view) = world.survey(&folder).unwrap();
    let objection = |change: fn(&mut Inventory, &mut Reports)| {
        let (mut inventory, mut reports) = (folder.inventory.clone(), reports.clone());
        change(&mut inventory, &mut reports);
        checks::objections(&inventory, &reports, &view, "prod", false).concat()
    };
    assert_eq!(objection(|_, _| {}), "");
    assert!(
        objection(|_, reports| reports.get_mut(&1).unwrap().uuid = Some("theirs".into()))
            .starts_with("h1: has data of cluster theirs")
    );
    assert!(
        objection(|_, reports| reports.values_mut().for_each(|report| *report = Report::default()))
            .contains("--start-over")
    );
    assert!(
        objection(|inventory, reports| drop((inventory.hosts.pop(), reports.pop_last())))
            .contains("--add h3")
    );
    assert!(objection(|inventory, _| inventory.leaving.extend([0, 1])).contains("too few machines"));
}

#[test]
fn a_replacement_cannot_join_a_cluster_that_never_was() {
    let mut folder = Folder::default();
    folder.inventory.set_founders(&["typo".into()]).unwrap();
    folder.inventory.add("h1").unwrap();
    folder.inventory.remove("typo").unwrap();
    assert_eq!(World::default().deploy(&mut folder, usize::MAX), Ending::Refused);
}

#[test]
fn a_first_deployment_needs_every_founder() {
    let mut inventory = Inventory::default();
    inventory.set_founders(&["a".into(), "b".into(), "c".into()]).unwrap();
    let mut reports = Reports::from([(0, Report::default()), (2, Report::default())]);
    let objection = checks::objections(&inventory, &reports, &View::default(), "prod", false).concat();
    assert!(objection.contains("needs every founder; start b,"), "{objection}");
    reports.insert(1, Report::default());
    assert!(checks::objections(&inventory, &reports, &View::default(), "prod", false).is_empty());
}

#[test]
fn the_remedies_for_a_reverted_replacement_work_in_their_order() {
    let (mut world, mut folder) = World::founded(3);
    let before = folder.inventory.clone();
    folder.inventory.add("h3").unwrap();
    folder.inventory.remove("h1").unwrap();
    assert_eq!(world.deploy(&mut folder, usize::MAX), Ending::Deployed);
    folder.inventory = before;
    let mut advice = |folder: &Folder| {
        let (reports, view) = world.survey(folder).unwrap();
        checks::objections(&folder.inventory, &reports, &view, "prod", false).concat()
    };
    let first = advice(&folder);
    assert!(first.contains("--add h3") && !first.contains("--add h1"), "{first}");
    assert_eq!(folder.inventory.add("h3").unwrap(), 3);
    folder.inventory.remove("h3").unwrap();
    assert!(advice(&folder).contains("--add h1"));
    folder.inventory.mark_left(1);
    folder.inventory.add("h1").unwrap();
    assert_eq!(world.deploy(&mut folder, usize::MAX), Ending::Deployed);
    assert_eq!(world.members(), [0, 2, 4]);
}

#[test]
fn a_majority_is_lost_if_too_few_machines_have_data() {
    let (mut world, mut folder) = World::founded(3);
    folder.inventory.uuid = Some("ours".into());
    let (all, _) = world.survey(&folder).unwrap();
    for (factor, have_data, is_lost) in [
        (3, &[true, true][..], false),
        (3, &[true, true, false], false),
        (3, &[true, false, false], true),
        (3, &[true], true),
        (2, &[true, false], false),
        (2, &[true], true),
    ] {
        let reports = all
            .iter()
            .zip(have_data)
            .map(|((node, report), has)| (*node, Report { has_data: *has, ..report.clone() }));
        folder.inventory.replication_factor = factor;
        let found = checks::has_lost_majority(&folder.inventory, &reports.collect(), &View::default());
        assert_eq!(found, is_lost, "{factor} {have_data:?}");
    }
}

#[test]
fn every_old_broker_stops_before_a_new_one_starts() {
    let mut inventory = Inventory { former_ids: vec!["prod".into()], ..Inventory::default() };
    inventory.set_founders(&["a".into(), "b".into(), "d".into()]).unwrap();
    let old = Report { replaces: Some("an old broker".into()), ..Report::default() };
    let reports = Reports::from([(0, old.clone()), (1, old), (2, Report::default())]);
    let steps = plan::steps(&inventory, &reports, &View::default());
    assert_eq!(steps[..2], [Step::StopFormer(vec![0, 1]), Step::Start(vec![0, 1, 2])]);
}
