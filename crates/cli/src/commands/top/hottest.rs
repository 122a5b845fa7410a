//! The partitions that do the most work, and each broker's share of all work.

use bytesize::ByteSize;
use evenkeel_admin::output::tables::{right_align, table};
use evenkeel_api::load::Load;
use evenkeel_api::partitions::Partition;
use serde_json::{Value, json};

/// The load of a cluster's partitions, from the API port.
pub struct Loads {
    /// Hottest first, without those whose load is unknown.
    partitions: Vec<(Partition, Load)>,
    /// Leaders that report no load for some partition.
    silent: Vec<u64>,
}

impl Loads {
    pub fn new(all: Vec<Partition>) -> Self {
        let silent = all.iter().filter(|of| of.load.is_none()).filter_map(|of| of.leader).collect();
        let mut partitions: Vec<_> =
            all.into_iter().filter_map(|of| of.load.map(|load| (of, load))).collect();
        partitions.sort_by(|(a, of_a), (b, of_b)| {
            of_b.work.total_cmp(&of_a.work).then(a.partition_id.cmp(&b.partition_id))
        });
        Self { partitions, silent }
    }

    /// The work of the partitions that a broker leads, if that is known.
    pub fn work_of(&self, node: u64) -> Option<f64> {
        let led = self.partitions.iter().filter(|(partition, _)| partition.leader == Some(node));
        (!self.silent.contains(&node)).then(|| led.fold(0.0, |sum, (_, load)| sum + load.work))
    }

    /// At most `count` partitions. Idle ones are left out.
    fn hottest(&self, count: usize) -> impl Iterator<Item = &(Partition, Load)> {
        self.partitions.iter().filter(|(_, load)| load.work > 0.0).take(count)
    }

    /// A table; `None` if it would have no row.
    pub fn to_text(&self, count: usize) -> Option<String> {
        self.hottest(count).next()?;
        let total: f64 = self.partitions.iter().map(|(_, load)| load.work).sum();
        let mut rows = table(["hottest partitions", "leader", "share", "reads/s", "writes/s", "bytes/s"]);
        for (partition, load) in self.hottest(count) {
            rows.add_row([
                partition.partition_id.to_string(),
                partition.leader.map_or_else(|| "none".to_owned(), |leader| leader.to_string()),
                format!("{:.0} %", 100.0 * load.work / total),
                format!("{:.1}", load.reads_per_second),
                format!("{:.1}", load.writes_per_second),
                ByteSize(load.bytes_per_second as u64).to_string(),
            ]);
        }
        right_align(&mut rows, &[0, 1, 2, 3, 4, 5]);
        Some(rows.to_string())
    }

    pub fn to_json(&self, count: usize) -> Value {
        let row = |(partition, load): &(Partition, Load)| {
            json!({
                "partitionId": partition.partition_id, "leader": partition.leader, "load": load,
                "sizeBytes": partition.size_bytes,
            })
        };
        self.hottest(count).map(row).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Partitions from 1, each with its leader and its work.
    fn loads(partitions: &[(u64, Option<f64>)]) -> Loads {
        let partition = |(partition_id, (leader, work)): (u32, &(u64, Option<f64>))| Partition {
            partition_id,
            leader: Some(*leader),
            load: work.map(|work| Load { work, ..Load::default() }),
            ..Partition::default()
        };
        Loads::new((1..).zip(partitions).map(partition).collect())
    }

    #[test]
    fn the_hottest_come_first_and_idle_ones_not_at_all() {
        let loads = loads(&[(0, Some(10.0)), (1, Some(60.0)), (2, None), (0, Some(30.0)), (1, Some(0.0))]);
        let ids =
            |count| loads.hottest(count).map(|(partition, _)| partition.partition_id).collect::<Vec<_>>();
        assert_eq!((ids(2), ids(9)), (vec![2, 4], vec![2, 4, 1]));
        assert!(loads.to_text(1).unwrap().contains(" 60 % "), "the share is of all partitions");
        assert_eq!(loads.to_text(0), None);
        assert_eq!([0, 1, 2, 3].map(|node| loads.work_of(node)), [Some(40.0), Some(60.0), None, Some(0.0)]);
    }
}
