use std::collections::BTreeMap;

use evenkeel_api::traffic::Traffic;
use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tonic::Code;

use super::callers::NAMES_MAX;
use super::cluster::HOT_REQUESTS_MIN;
use super::*;

const PARTITION: PartitionId = PartitionId(7);

fn requests(requests: u64) -> Counts {
    Counts { requests, ..Counts::default() }
}

fn alone(meter: &Meter, now: Instant) -> Traffic {
    of_cluster(&[meter.report(now)], true)
}

/// The keys that are named, with their shares, if these requests are spread over so many gateways and a whole window.
/// Some gateways get more than others.
fn named(keys: &[u32], gateways: usize, rng: &mut StdRng) -> BTreeMap<u32, f64> {
    let now = clock::now();
    let meters: Vec<_> = (0..gateways).map(|_| Meter::new(now)).collect();
    for (bucket, keys) in keys.chunks(keys.len().div_ceil(CLOSED_BUCKETS + 1)).enumerate() {
        if bucket > 0 {
            meters.iter().for_each(|meter| meter.rotate(now));
        }
        for key in keys {
            let last = *key as usize % gateways;
            meters[rng.random_range(0..=last)].count_key(PARTITION, key.to_string().as_bytes());
        }
    }
    let reports: Vec<_> = meters.iter().map(|meter| meter.report(now)).collect();
    let hot = of_cluster(&reports, true).keys.into_iter();
    hot.map(|hot| (hot.key.unwrap().parse().unwrap(), hot.share)).collect()
}

proptest! {
    #[test]
    fn a_key_with_a_fifth_is_always_named_and_none_below_an_eighth(
        fifth in HOT_REQUESTS_MIN as usize..150,
        hot in 0..20_u32,
        rivals in prop::collection::vec(0..150_usize, 0..5),
        others in prop_oneof![1..40_u32, Just(1_000_000)],
        order in 0..3,
        gateways in 1..6_usize,
        seed: u64,
    ) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut keys = vec![hot; fifth];
        for (rival, count) in (20..).zip(rivals) {
            keys.extend(vec![rival; count.min(fifth)]);
        }
        keys.resize_with(5 * fifth, || 100 + rng.random_range(0..others));
        match order {
            0 => keys.shuffle(&mut rng),
            1 => keys.reverse(),
            _ => {}
        }
        let named = named(&keys, gateways, &mut rng);
        prop_assert!(named.contains_key(&hot), "{named:?}");
        for (key, share) in named {
            let true_share = keys.iter().filter(|other| **other == key).count() as f64 / keys.len() as f64;
            prop_assert!(true_share > 0.125, "{key} has {true_share}");
            prop_assert!((true_share..true_share + 0.06).contains(&share), "{share} for {true_share}");
        }
    }

    #[test]
    fn an_even_load_over_eight_keys_or_more_names_none(
        count in 8..60_u32,
        rounds in 1..30_usize,
        gateways in 1..6_usize,
        seed: u64,
    ) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut keys = Vec::from_iter(0..count).repeat(rounds);
        keys.shuffle(&mut rng);
        prop_assert_eq!(named(&keys, gateways, &mut rng), BTreeMap::new());
    }

    #[test]
    fn random_keys_are_not_named_however_few_the_requests(
        count in 50..5_000_u32,
        requests in prop_oneof![1..20_usize, 20..1_000_usize],
        seed: u64,
    ) {
        let mut rng = StdRng::seed_from_u64(seed);
        let keys: Vec<_> = (0..requests).map(|_| rng.random_range(0..count)).collect();
        prop_assert_eq!(named(&keys, 2, &mut rng), BTreeMap::new());
    }
}

#[test]
fn each_of_five_keys_has_a_fifth_once_it_has_twenty_requests() {
    let rng = &mut StdRng::seed_from_u64(0);
    assert_eq!(named(&[0, 1, 2, 3, 4].repeat(19), 3, rng).len(), 0);
    assert_eq!(named(&[0, 1, 2, 3, 4].repeat(20), 3, rng).len(), 5);
}

#[tokio::test(start_paused = true)]
async fn requests_leave_the_window_after_thirty_seconds_and_stay_in_the_metrics() {
    let meter = Arc::new(Meter::new(clock::now()));
    tokio::spawn(Arc::clone(&meter).run());
    tokio::time::sleep(Duration::from_secs(61)).await;
    (0..280).for_each(|_| meter.count_key(PARTITION, b"hot"));
    meter.count_caller("shop", Counts { requests: 280, bytes: 2_800, refusals: 28 });

    tokio::time::sleep(Duration::from_secs(27)).await;
    let Traffic { callers, keys, .. } = alone(&meter, clock::now());
    let ([shop], [hot]) = (&callers[..], &keys[..]) else { panic!("{callers:?} {keys:?}") };
    assert_eq!(
        (shop.requests_per_second, shop.bytes_per_second, shop.refusals_per_second),
        (10.0, 100.0, 1.0)
    );
    assert_eq!((hot.partition_id, hot.requests_per_second, hot.share), (PARTITION.0, 10.0, 1.0));

    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(meter.report(clock::now()), TrafficReport { window_ms: 26_000, ..TrafficReport::default() });
    assert!(meter.totals().iter().any(|caller| caller.name == "shop" && caller.requests == 280));
}

#[test]
fn rates_add_up_over_gateways_with_different_windows() {
    let began = clock::now();
    let report = |seconds: u64| {
        let meter = Meter::new(began);
        (0..10 * seconds).for_each(|_| meter.count_key(PARTITION, b"hot"));
        meter.count_caller("shop", requests(10 * seconds));
        meter.report(began + Duration::from_secs(seconds))
    };
    let Traffic { callers, keys, .. } = of_cluster(&[report(2), report(30)], true);
    assert_eq!((callers[0].requests_per_second, keys[0].requests_per_second), (20.0, 20.0));
}

#[test]
fn long_keys_are_told_apart_and_text_stays_text() {
    let (now, long) = (clock::now(), "€".repeat(100));
    let meter = Meter::new(now);
    for (count, key) in [(40, format!("{long}a").into_bytes()), (30, vec![b'k'; 256]), (25, vec![0xff])] {
        (0..count).for_each(|_| meter.count_key(PARTITION, &key));
    }
    (0..25).for_each(|other| meter.count_key(PARTITION, format!("{long}{}", other % 5).as_bytes()));
    let keys = alone(&meter, now).keys.into_iter().map(|hot| (hot.key, hot.key_base64, hot.truncated));
    let expected = [
        (Some("€".repeat(85)), None, true),
        (Some("k".repeat(256)), None, false),
        (None, Some("/w==".to_owned()), false),
    ];
    assert_eq!(keys.collect::<Vec<_>>(), expected);
}

#[test]
fn a_report_of_an_even_load_has_no_keys_and_little_for_each_partition() {
    let now = clock::now();
    let meter = Meter::new(now);
    for key in 0..100_000_u32 {
        meter.count_key(PartitionId(1 + key % 1_000), &[key.to_le_bytes(); 25].concat());
    }
    let report = meter.report(now);
    assert!(report.partitions.iter().flat_map(|of| &of.keys).all(|entry| entry.key.is_empty()));
    assert!(prost::Message::encoded_len(&report) < 250 * 1_000);
}

#[test]
fn names_are_bounded_and_a_busy_caller_that_comes_late_gets_a_place() {
    let now = clock::now();
    let meter = Meter::new(now);
    let crowd = || (0..1_000).for_each(|tenant| meter.count_caller(&format!("tenant-{tenant}"), requests(1)));
    crowd();
    meter.count_caller("late", requests(50));
    assert_eq!(meter.totals().len(), NAMES_MAX + 1);
    assert_eq!(meter.totals().iter().map(|caller| caller.requests).sum::<u64>(), 1_050);
    for round in 1..10 {
        meter.rotate(now);
        meter.count_caller("late", requests(50));
        crowd();
        let totals = meter.totals();
        assert_eq!(totals.len(), NAMES_MAX + 1);
        assert_eq!(totals.iter().find(|caller| caller.name == "late").unwrap().requests, 50 * round);
    }
}

#[test]
fn a_missing_record_and_a_failed_condition_are_no_refusals() {
    let mut counts = Counts::default();
    for code in [Code::Ok, Code::NotFound, Code::FailedPrecondition, Code::Cancelled] {
        counts.add_request(code);
    }
    assert_eq!(counts, requests(4));
    for code in [Code::ResourceExhausted, Code::PermissionDenied, Code::Unavailable] {
        counts.add_request(code);
    }
    assert_eq!(counts.refusals, 3);
}
