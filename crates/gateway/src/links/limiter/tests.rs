//! The limiter in front of a model of a broker, in steps of a millisecond. The model knows the true capacity.

use std::ops::Range;

use super::*;

/// Small requests a second that the broker completes.
const CAPACITY: u64 = 2_000;
/// As in the clients, for one attempt.
const ATTEMPT_MS: u64 = 1_750;

/// Starts calls on schedule, and retries them when it is told to.
#[derive(Clone)]
struct Client {
    origin: Origin,
    gateway: usize,
    per_s: u64,
    during: Range<u64>,
    timeout_ms: u64,
    attempt_ms: u64,
    cost: usize,
}

fn client(id: u64, per_s: u64, timeout_ms: u64) -> Client {
    Client {
        origin: Origin::Connection(id),
        gateway: 0,
        per_s,
        during: 0..20_000,
        timeout_ms,
        attempt_ms: ATTEMPT_MS,
        cost: 1,
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    calls: u64,
    attempts: u64,
    in_time: u64,
    /// Served after the attempt's deadline, so the client does not know the outcome.
    late: u64,
    refusals: u64,
    longest_ms: u64,
}

#[derive(Clone, Copy)]
struct Call {
    client: usize,
    began: u64,
}

/// `ready` gets the time at which the broker has worked on a request, and its tag. It says when the response arrives.
/// `round_trip_ms` says what the broker reports at a given time.
fn run(
    clients: &[Client],
    round_trip_ms: impl Fn(u64) -> u64,
    ready: impl Fn(u64, u64) -> u64,
) -> Vec<Tally> {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut gateways: [Limiter<Call>; 3] = std::array::from_fn(|_| Limiter::new(start));
    let mut tallies = vec![Tally::default(); clients.len()];
    let (mut broker, mut tags) = (VecDeque::<Queued<Call>>::new(), 0..);
    let mut responses = BTreeMap::<u64, Vec<Queued<Call>>>::new();
    let mut retries = BTreeMap::<u64, Vec<Call>>::new();
    for ms in 0..clients.iter().map(|client| client.during.end + client.timeout_ms).max().unwrap() + 2_000 {
        let round_trip = Duration::from_millis(round_trip_ms(ms));
        let profile = BrokerProfile { sync: Duration::ZERO, round_trip, replicas: 12 };
        gateways.iter_mut().for_each(|gateway| gateway.advance(at(ms), profile));
        for _ in 0..CAPACITY / 1_000 {
            let Some(mut served) = broker.pop_front() else { break };
            served.cost -= 1;
            if served.cost == 0 {
                responses.entry(ready(ms, served.tag)).or_default().push(served);
            } else {
                broker.push_front(served);
            }
        }
        for Queued { tag, wait, request: call, .. } in responses.remove(&ms).unwrap_or_default() {
            gateways[clients[call.client].gateway].responded(tag);
            let tally = &mut tallies[call.client];
            *(if at(ms) <= wait.until { &mut tally.in_time } else { &mut tally.late }) += 1;
            tally.longest_ms = tally.longest_ms.max(ms - call.began);
        }
        let mut due = retries.remove(&ms).unwrap_or_default();
        for (index, client) in clients.iter().enumerate().filter(|(_, client)| client.during.contains(&ms)) {
            let count = client.per_s * (ms + 1) / 1_000 - client.per_s * ms / 1_000;
            tallies[index].calls += count;
            due.extend((0..count).map(|_| Call { client: index, began: ms }));
        }
        for (call, tag) in due.into_iter().zip(&mut tags) {
            let Client { origin, gateway, timeout_ms, attempt_ms, cost, .. } = clients[call.client];
            let wait =
                Wait { origin, from: at(ms), until: at((call.began + timeout_ms).min(ms + attempt_ms)) };
            tallies[call.client].attempts += 1;
            gateways[gateway].push(Queued { tag, wait, cost, request: call });
        }
        for gateway in &mut gateways {
            broker.extend(std::iter::from_fn(|| gateway.pop(|_| false)));
            if ms % SWEEP_INTERVAL.as_millis() as u64 == 0 {
                let refuse = |call: &mut Call, pause: Duration| {
                    tallies[call.client].refusals += 1;
                    let retry_at = ms + pause.as_millis() as u64;
                    if retry_at < call.began + clients[call.client].timeout_ms {
                        retries.entry(retry_at).or_default().push(*call);
                    }
                };
                gateway.sweep(|_| false, refuse);
            }
        }
    }
    for gateway in gateways {
        assert!(
            gateway.queued == 0 && gateway.queues.is_empty() && gateway.turns.is_empty(),
            "nothing is left"
        );
    }
    for tally in &tallies {
        assert_eq!(
            tally.attempts,
            tally.in_time + tally.late + tally.refusals,
            "sent or refused, never both"
        );
    }
    tallies
}

fn run_nearby(clients: &[Client]) -> Vec<Tally> {
    run(clients, |_| 0, |ms, _| ms + 5)
}

#[track_caller]
fn assert_undisturbed(tally: Tally) {
    assert!(tally.calls > 0 && tally.in_time == tally.calls && tally.refusals == 0, "{tally:?}");
}

#[test]
fn a_flood_gets_the_capacity_and_others_are_served() {
    for (times, connections) in [(2, 1), (2, 3), (2, 50), (5, 1)] {
        let renewals = Client { origin: Origin::Exempt, ..client(0, 20, 850) };
        let mut clients = vec![client(100, 10, 850), Client { gateway: 2, ..client(101, 10, 850) }, renewals];
        let flood =
            |id| Client { gateway: id as usize % 3, ..client(id, times * CAPACITY / connections, 850) };
        clients.extend((0..connections).map(flood));
        let tallies = run_nearby(&clients);
        tallies[..3].iter().copied().for_each(assert_undisturbed);
        let sum = |part: fn(&Tally) -> u64| tallies.iter().map(part).sum::<u64>();
        assert!(sum(|tally| tally.in_time) >= 19 * CAPACITY, "{times} {connections}: {tallies:?}");
        assert_eq!(sum(|tally| tally.late), 0, "{times} {connections}");
    }
}

#[test]
fn a_flood_of_large_writes_leaves_others_served() {
    for cost in [cost_of_write(100, 8 << 10), cost_of_write(1, 1 << 20), cost_of_write(1_000, 80 << 10)] {
        for connections in [1, 10] {
            let renewals = Client { origin: Origin::Exempt, ..client(0, 20, 850) };
            let mut clients = vec![renewals, client(100, 10, 1_500), client(101, CAPACITY / 20, 15_000)];
            let per_s = (2 * CAPACITY).div_ceil(cost as u64 * connections);
            clients.extend((0..connections).map(|id| Client { cost, ..client(id, per_s, 15_000) }));
            let tallies = run_nearby(&clients);
            tallies[..3].iter().copied().for_each(assert_undisturbed);
            let done: u64 = tallies[3..].iter().map(|tally| tally.in_time * cost as u64).sum();
            assert!(done >= 17 * CAPACITY, "{cost} {connections}: {tallies:?}");
        }
    }
}

#[test]
fn a_connection_below_its_fair_share_is_not_refused() {
    assert_undisturbed(run_nearby(&[client(1, CAPACITY / 3, 850), client(2, 2 * CAPACITY, 850)])[0]);
}

#[test]
fn retries_do_not_multiply_a_flood() {
    let flood = run_nearby(&[Client { during: 0..60_000, ..client(1, 2 * CAPACITY, 15_000) }])[0];
    assert!(flood.attempts < flood.calls * 5 / 4 && flood.in_time >= 59 * CAPACITY, "{flood:?}");
}

#[test]
fn a_burst_is_spread_over_its_deadline() {
    let burst = run_nearby(&[Client { during: 0..100, ..client(1, 80 * CAPACITY, 15_000) }])[0];
    assert_eq!(burst.in_time, burst.calls, "{burst:?}");
}

#[test]
fn a_burst_of_large_writes_is_spread_over_its_deadline() {
    let burst = Client { during: 0..100, cost: cost_of_write(1, 1 << 20), ..client(1, 600, 15_000) };
    let burst = run_nearby(&[burst])[0];
    assert_eq!(burst.in_time, burst.calls, "{burst:?}");
}

#[test]
fn a_bulk_load_waits_beside_a_flood() {
    let import = Client { during: 5_000..5_100, attempt_ms: 10_000, ..client(1, 40_960, 10_000) };
    assert_undisturbed(run_nearby(&[import, client(2, 2 * CAPACITY, 850)])[0]);
}

#[test]
fn service_is_normal_a_second_after_a_flood() {
    let after = Client { during: 21_000..23_000, ..client(1, CAPACITY / 2, 850) };
    let after = run_nearby(&[after, client(1, 2 * CAPACITY, 850)])[0];
    assert_undisturbed(after);
    assert!(after.longest_ms < 10, "{after:?}");
}

#[test]
fn distance_and_slow_disks_are_no_overload() {
    for latency in [70, 150, 300, 600, 1_200] {
        // Between brokers, which report it, and between the gateway and the broker.
        for reported in [latency / 2, latency, 0] {
            let tally = run(&[client(1, CAPACITY * 9 / 10, 15_000)], |_| reported, |ms, _| ms + latency)[0];
            assert!(tally.refusals == 0 && tally.late == 0, "{latency} ms, {reported} reported: {tally:?}");
        }
    }
}

#[test]
fn round_trips_that_a_flood_lengthens_do_not_delay_others() {
    let clients = [client(1, 10, 850), client(2, 2 * CAPACITY, 850)];
    let light = run(&clients, |ms| if ms < 2_000 { 5 } else { 200 }, |ms, _| ms + 5)[0];
    assert!(light.longest_ms < 300, "{light:?}");
}

#[test]
fn a_flood_that_goes_round_the_gateways_leaves_others_served() {
    let mut clients: Vec<_> = (0..3).map(|gateway| Client { gateway, ..client(1, 10, 850) }).collect();
    clients.extend((0..9).map(|turn| Client {
        gateway: turn as usize % 3,
        during: turn * 2_000..(turn + 1) * 2_000,
        ..client(2, 2 * CAPACITY, 850)
    }));
    run_nearby(&clients)[..3].iter().copied().for_each(assert_undisturbed);
}

#[test]
fn a_flood_gets_the_capacity_of_distant_brokers() {
    for (round_trip, latency) in [(70, 140), (150, 150), (150, 300), (200, 400), (0, 200)] {
        let clients = [Client { during: 0..60_000, ..client(1, 2 * CAPACITY, ATTEMPT_MS) }];
        let flood = run(&clients, |_| round_trip, |ms, _| ms + latency)[0];
        assert!(flood.refusals > 0 && flood.in_time >= 50 * CAPACITY, "{latency} ms: {flood:?}");
    }
}

#[test]
fn a_flood_gets_the_capacity_if_each_write_waits_for_earlier_batches() {
    let flood =
        run(&[client(1, 2 * CAPACITY, 850)], |_| 60, |ms, tag| ms + if tag == 0 { 60 } else { 180 })[0];
    assert!(flood.in_time >= 18 * CAPACITY, "{flood:?}");
}

#[test]
fn a_pause_is_no_overload() {
    for pause in [100, 300, 500, 1_000, 1_500] {
        // Of the whole broker, and of one partition in two or four.
        for part in [1, 2, 4] {
            let paused = 5_000..5_000 + pause;
            let ready = |ms, tag: u64| {
                if paused.contains(&ms) && tag.is_multiple_of(part) { paused.end } else { ms + 5 }
            };
            assert_undisturbed(run(&[client(1, CAPACITY * 7 / 10, 15_000)], |_| 0, ready)[0]);
        }
    }
}

#[test]
fn distance_is_no_overload_although_some_responses_are_quick() {
    // As from a broker that first says that it does not lead.
    let ready = |ms, tag| ms + if tag == 0 { 1 } else { 450 };
    assert_undisturbed(run(&[client(1, CAPACITY / 2, 15_000)], |_| 150, ready)[0]);
}

#[test]
fn requests_that_get_no_response_do_not_use_up_the_window() {
    let ready = |ms, tag: u64| ms + if tag.is_multiple_of(10) { 15_000 } else { 5 };
    let tally = run(&[client(1, CAPACITY / 2, 15_000)], |_| 0, ready)[0];
    assert!(tally.refusals == 0 && tally.in_time == tally.calls / 10 * 9, "{tally:?}");
}
