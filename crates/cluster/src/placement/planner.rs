//! Turns a request into a plan.

use std::collections::BTreeSet;

use evenkeel_api::changes::ChangeRequest;
use evenkeel_protocol::{NodeId, PartitionId, SYSTEM_GROUP};

use super::distribution::SYSTEM_REPLICAS_MAX;
use super::draft::{Draft, Group, brokers_of};
use super::facts::Facts;
use super::hand_ranked::{hand_ranked, is_pinned, ranked_by};
use super::manual;
use super::outcome::{GroupPlan, Plan, Refusal, RefusalKind};
use super::request::{Goal, places_replicas};
use super::risks::{critical_zone, warnings};
use super::swaps::{check_majorities, check_swaps, members_of, plan_group, with_priorities};
use crate::map::ClusterMap;
use crate::words;

/// Plans the change that `request` asks for. The same arguments always give the same plan.
///
/// It starts from each group's `replicas`, and ignores a running move's `target`. So the request of a change
/// that was cancelled halfway can simply be planned again. `map` must have passed [`ClusterMap::check`].
/// The number of partitions is left to [`plan_doubling`](super::plan_doubling).
///
/// # Errors
/// If the request is invalid, or the brokers, their zones, their disks or a majority do not allow it.
pub fn plan(map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> Result<Plan, Refusal> {
    plan_for(Goal::of(map, request, facts)?, map, request, facts)
}

/// As [`plan`], but the result is even in all that no operator has ranked.
pub(super) fn plan_evenly(map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> Result<Plan, Refusal> {
    let evenly = ChangeRequest { even_out: true, ..request.clone() };
    let keeps_rankings = Goal::of(map, request, facts)?.keeps_rankings;
    plan_for(Goal { keeps_rankings, ..Goal::of(map, &evenly, facts)? }, map, &evenly, facts)
}

fn plan_for(goal: Goal, map: &ClusterMap, request: &ChangeRequest, facts: &Facts) -> Result<Plan, Refusal> {
    let mut notes = Vec::new();
    let ranked_before = hand_ranked(map, facts.has_fixed_layout);
    let kept = ranked_before.iter().copied().filter(|_| goal.keeps_rankings);
    let ranked: BTreeSet<PartitionId> = kept.chain(ranked_by(request)).collect();
    let groups = if request.keep_replicas {
        check_empty(map, &goal)?;
        Vec::new()
    } else if request.force {
        force_out(map, &goal, facts)?
    } else if places_replicas(request) {
        place(map, &ranked, &goal, facts, &mut notes)?
    } else if goal.leader_zones != map.head.leader_zones {
        rerank(map, &goal, facts)
    } else {
        manual::plan(map, request, facts)?
    };
    let moving = || groups.iter().filter(|group| !group.swaps.is_empty());
    check_majorities(moving().filter_map(|group| Some((group.id, map.group(group.id)?))), facts)?;
    moving().try_for_each(|group| check_swaps(group, facts))?;
    let copied =
        || moving().flat_map(|group| group.swaps.iter().filter_map(|swap| swap.add.and(Some(group.bytes))));
    let mut plan = Plan {
        admit: goal.admit,
        retire: goal.retire,
        replication_factor: Some(goal.replication_factor).filter(|new| *new != map.head.replication_factor),
        leader_zones: Some(goal.leader_zones).filter(|new| *new != map.head.leader_zones),
        hand_ranked: Some(ranked).filter(|new| *new != ranked_before),
        copies: copied().count(),
        bytes: copied().fold(0, u64::saturating_add),
        groups,
        warnings: notes,
    };
    plan.warnings.extend(warnings(&plan.applied_to(map)));
    Ok(plan)
}

fn check_empty(map: &ClusterMap, goal: &Goal) -> Result<(), Refusal> {
    for &node in &goal.retire {
        let held: Vec<_> = map.placed_on(node).map(|(id, _)| id).collect();
        if !held.is_empty() {
            return RefusalKind::Invalid.because(format!(
                "broker {node} still has replicas of {}; `evenkeel cluster decommission {node}` moves them away",
                words::groups(&held)
            ));
        }
    }
    Ok(())
}

/// Takes the retired brokers out of their groups, and copies nothing.
fn force_out(map: &ClusterMap, goal: &Goal, facts: &Facts) -> Result<Vec<GroupPlan>, Refusal> {
    let mut without = facts.clone();
    without.brokers.retain(|node, _| !goal.retire.contains(node));
    let affected =
        || map.groups().filter(|(_, group)| group.replicas.iter().any(|on| goal.retire.contains(&on.node)));
    check_majorities(affected(), facts)?;
    if check_majorities(affected(), &without).is_err() {
        return RefusalKind::Invalid.because(format!(
            "force needs a majority of each group without {}; leave force out, so that the replicas are moved",
            words::brokers(goal.retire.iter().copied())
        ));
    }
    let plans = affected().filter_map(|(id, group)| {
        let mut replicas = members_of(group);
        replicas.retain(|member| !goal.retire.contains(&member.node));
        plan_group(map, id, replicas, facts)
    });
    Ok(plans.collect())
}

/// Follows new leader zones with priorities alone.
fn rerank(map: &ClusterMap, goal: &Goal, facts: &Facts) -> Vec<GroupPlan> {
    let brokers = brokers_of(map, goal, facts);
    let mut system = Draft::new(brokers.clone(), map.groups().take(1), facts);
    system.rank_by_zone();
    let mut partitions = Draft::new(brokers, map.groups().skip(1), facts);
    partitions.choose_priorities();
    plans_of(&system, map, facts).chain(plans_of(&partitions, map, facts)).collect()
}

fn place(
    map: &ClusterMap,
    ranked: &BTreeSet<PartitionId>,
    goal: &Goal,
    facts: &Facts,
    notes: &mut Vec<String>,
) -> Result<Vec<GroupPlan>, Refusal> {
    check_majorities(map.groups(), facts)?;
    goal.check_size()?;
    let system = place_system_group(map, goal, facts)?;
    let mut draft = Draft::new(system.brokers.clone(), map.groups().skip(1), facts);
    draft.groups.iter_mut().for_each(|group| group.is_hand_ranked = ranked.contains(&group.id));
    resize(&mut draft, goal.replication_factor as usize, goal)?;
    let reranks = goal.leader_zones != map.head.leader_zones;
    // A broker that replaces another takes over its replicas and priorities as they are.
    if goal.successors.is_empty() || !only_replaces(&draft) {
        draft.even_out(false);
        if goal.evens_out {
            draft.even_out(true);
        }
        if reranks || goal.evens_out || draft.groups.iter().any(Group::has_moved) {
            notes.extend(shortfalls(&draft));
            draft.choose_priorities();
            notes.extend(draft.hand_ranking_note());
        }
    } else if reranks {
        draft.choose_priorities();
    }
    check_zones(&draft, map)?;
    check_zones(&system, map)?;
    Ok(plans_of(&system, map, facts).chain(plans_of(&draft, map, facts)).collect())
}

fn only_replaces(draft: &Draft) -> bool {
    let replaced = |broker: &usize| draft.brokers[*broker].successor.unwrap_or(*broker);
    draft.groups.iter().all(|group| group.before.iter().map(replaced).eq(group.now.iter().copied()))
}

fn resize(draft: &mut Draft, size: usize, goal: &Goal) -> Result<(), Refusal> {
    if let Err(unplaced) = draft.resize(size) {
        let group = &draft.groups[unplaced.group];
        return no_taker(draft, group, draft.members().filter(|broker| !group.now.contains(broker)));
    }
    if goal.evens_out {
        draft.spread_over_zones();
    }
    Ok(())
}

/// Five voters, or three, or one: the most that the brokers allow, unless fewer survive the loss of a zone.
fn place_system_group(map: &ClusterMap, goal: &Goal, facts: &Facts) -> Result<Draft, Refusal> {
    let start = Draft::new(brokers_of(map, goal, facts), map.groups().take(1), facts);
    let voters = &start.groups[0].before;
    let available =
        start.members().filter(|broker| voters.contains(broker) || start.can_take(0, *broker)).count();
    // It never shrinks because a broker is down. Unless the change copies for evenness, it grows only to be odd.
    let limit = if goal.evens_out { SYSTEM_REPLICAS_MAX } else { voters.len() | 1 };
    let most = voters.len().max(available.min(limit)).min(goal.members.len()).min(SYSTEM_REPLICAS_MAX);
    let with_size = |size: usize| {
        let mut draft = start.clone();
        resize(&mut draft, size, goal)?;
        if goal.leader_zones != map.head.leader_zones || draft.groups[0].has_moved() {
            draft.rank_by_zone();
        }
        Ok::<_, Refusal>(draft)
    };
    let survives_a_zone = |draft: &Draft| critical_zone(map, nodes(draft, &draft.groups[0].now)).is_none();
    let odd = |size: usize| (size - 1) | 1;
    // An even group that cannot grow because a broker is down stays as it is.
    let largest = with_size(odd(most).max(most.min(voters.len()).min(odd(goal.members.len()))))?;
    if most < SYSTEM_REPLICAS_MAX || survives_a_zone(&largest) {
        return Ok(largest);
    }
    Ok(with_size(3).ok().filter(survives_a_zone).unwrap_or(largest))
}

fn nodes<'a>(draft: &'a Draft, brokers: &'a [usize]) -> impl ExactSizeIterator<Item = NodeId> + Clone + 'a {
    brokers.iter().map(|broker| draft.brokers[*broker].node)
}

fn plans_of<'a>(
    draft: &'a Draft,
    map: &'a ClusterMap,
    facts: &'a Facts,
) -> impl Iterator<Item = GroupPlan> + 'a {
    draft.groups.iter().filter_map(|group| {
        let (entry, order) = (map.group(group.id)?, nodes(draft, &group.now));
        // An operator's numbers are discarded with the ranking.
        let renumbers = group.id != SYSTEM_GROUP && !group.is_hand_ranked && is_pinned(map, entry);
        let numbers = if renumbers { Vec::new() } else { members_of(entry) };
        plan_group(map, group.id, with_priorities(order, &numbers), facts)
    })
}

/// Says why none of `candidates` can take a replica of the group.
fn no_taker(draft: &Draft, group: &Group, candidates: impl Iterator<Item = usize>) -> Result<(), Refusal> {
    let (up, down): (Vec<usize>, Vec<usize>) = candidates.partition(|broker| draft.brokers[*broker].is_up);
    let name = words::group(group.id);
    if !down.is_empty() {
        let down = words::brokers(nodes(draft, &down));
        return RefusalKind::Unreachable.because(format!(
            "{name} needs another replica, and there is no response from {down}; start {down}, or add another \
             broker in the same change"
        ));
    }
    RefusalKind::TooLittleDisk.because(format!(
        "{name} needs another replica of {}, which does not fit on {} beside the other copies; free disk space \
         there, or add another broker in the same change",
        words::mebibytes(group.bytes),
        words::brokers(nodes(draft, &up))
    ))
}

/// Refuses to give up surviving the loss of a zone. A group that does not survive it today only gets a warning.
fn check_zones(draft: &Draft, map: &ClusterMap) -> Result<(), Refusal> {
    for group in draft.groups.iter().filter(|group| group.has_moved() && group.now.len() >= 3) {
        let before = nodes(draft, &group.before);
        let was_safe = group.inactive.is_empty()
            && before.clone().all(|node| !map.brokers[&node].zone.is_empty())
            && critical_zone(map, before).is_none();
        let Some(zone) = critical_zone(map, nodes(draft, &group.now)).filter(|_| was_safe) else { continue };
        if let Some(broker) = group.passed_over {
            return no_taker(draft, group, std::iter::once(broker));
        }
        let kind = if group.id == SYSTEM_GROUP { "voters" } else { "replicas" };
        return RefusalKind::TooFewZones.because(format!(
            "there would be too few zones for {} {kind}: {} survives the loss of any zone today, but would lose its \
             majority with zone {zone:?}; add a broker in another zone in the same change, or accept the risk by \
             moving the replicas with `evenkeel cluster move` first",
            group.now.len(),
            words::group(group.id)
        ));
    }
    Ok(())
}

/// Names the brokers that get less than their share for a reason that the operator can remove.
fn shortfalls(draft: &Draft) -> Vec<String> {
    let most = draft.members().map(|broker| draft.loads[broker]).max().unwrap_or(0);
    let largest = draft.groups.iter().map(|group| group.bytes).max().unwrap_or(0);
    let short = draft.members().filter(|broker| draft.loads[*broker] + 2 <= most);
    let notes = short.filter_map(|index| {
        let broker = &draft.brokers[index];
        let (cause, remedy) = if !broker.is_up {
            ("it does not respond", "start it")
        } else if broker.capacity.is_none_or(|capacity| capacity < largest) {
            ("its disk has no room for more", "free space on it")
        } else {
            return None;
        };
        Some(format!(
            "broker {0} gets only {1} replicas, where others have {most}, because {cause}; {remedy}, and then run \
             `evenkeel cluster add {0}`",
            broker.node, draft.loads[index]
        ))
    });
    notes.collect()
}
