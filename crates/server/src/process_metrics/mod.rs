//! Metrics of the process itself, under the names that every Prometheus client library uses. They are read
//! from `/proc` at each scrape.
//!
//! They are rendered here rather than through the recorder, whose counters are whole numbers: a second of CPU
//! time is too coarse. Without `/proc`, only the build is reported.

mod machine_times;

use std::fmt::Write as _;
use std::io;
use std::path::Path;
use std::sync::OnceLock;

pub use machine_times::MachineTimes;
use rustix::process::{Resource, getrlimit};

/// The system's figures for this process.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Usage {
    /// CPU time in user and system mode since the process started.
    pub cpu_seconds: f64,
    /// Memory that is in RAM.
    pub resident_bytes: u64,
    /// Size of the address space.
    pub virtual_bytes: u64,
    /// Threads.
    pub threads: u64,
    /// Open files, sockets and pipes.
    pub open_fds: u64,
    /// How many of them may be open, if there is a limit.
    pub max_fds: Option<u64>,
    /// When the process started, as seconds since 1970.
    pub start_seconds: f64,
}

/// The units in which `/proc` reports.
#[derive(Clone, Copy, Debug)]
struct Units {
    ticks_per_second: u64,
    page_bytes: u64,
}

/// This process's part of a scrape, in Prometheus' text format. `component` is `broker` or `gateway`.
#[must_use]
pub fn render(component: &str, version: &str) -> String {
    let mut text = String::new();
    let build = format!("{{component=\"{component}\",version=\"{version}\"}} 1");
    metric(&mut text, "evenkeel_build_info", "gauge", "The program, always 1.", &build);
    let dropped = format!(" {}", crate::log_queue::dropped_lines());
    metric(
        &mut text,
        "evenkeel_dropped_log_lines_total",
        "counter",
        "Log lines that were not read in time, or could not be written.",
        &dropped,
    );
    if let Ok(usage) = Usage::now() {
        render_usage(&mut text, &usage);
    }
    text
}

fn render_usage(text: &mut String, usage: &Usage) {
    let mut gauge =
        |name: &str, help: &str, value: f64| metric(text, name, "gauge", help, &format!(" {value}"));
    gauge(
        "process_resident_memory_bytes",
        "Memory of the process that is in RAM.",
        usage.resident_bytes as f64,
    );
    gauge("process_virtual_memory_bytes", "Address space of the process.", usage.virtual_bytes as f64);
    gauge("process_threads", "Threads of the process.", usage.threads as f64);
    gauge("process_open_fds", "Files, sockets and pipes that are open.", usage.open_fds as f64);
    if let Some(max) = usage.max_fds {
        gauge("process_max_fds", "Files, sockets and pipes that may be open.", max as f64);
    }
    // The system moves its boot time when the clock is set, and an alert takes each change for a restart.
    static STARTED: OnceLock<f64> = OnceLock::new();
    let started = *STARTED.get_or_init(|| usage.start_seconds);
    gauge("process_start_time_seconds", "When the process started, since 1970.", started);
    let cpu = format!(" {}", usage.cpu_seconds);
    metric(text, "process_cpu_seconds_total", "counter", "CPU time in user and system mode.", &cpu);
}

fn metric(text: &mut String, name: &str, kind: &str, help: &str, sample: &str) {
    // Writing to a string cannot fail.
    let _ = write!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name}{sample}\n\n");
}

impl Usage {
    /// The current figures.
    ///
    /// # Errors
    /// If there is no `/proc`, or it is not Linux's.
    pub fn now() -> io::Result<Self> {
        let stat = std::fs::read_to_string("/proc/self/stat")?;
        let boot = std::fs::read_to_string("/proc/stat")?;
        let units = Units {
            ticks_per_second: rustix::param::clock_ticks_per_second(),
            page_bytes: rustix::param::page_size() as u64,
        };
        // One of them belongs to the listing itself.
        let open_fds = (std::fs::read_dir("/proc/self/fd")?.count() as u64).saturating_sub(1);
        let max_fds = getrlimit(Resource::Nofile).current;
        parse(&stat, &boot, units)
            .map(|usage| Self { open_fds, max_fds, ..usage })
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("/proc/self/stat is {stat}")))
    }
}

/// How much of the machine's memory this process may use: all of it, or what the process's own control group
/// or one above it allows. `None` if the system does not say.
#[must_use]
pub fn memory_limit() -> Option<u64> {
    memory_limit_below(Path::new("/"))
}

fn memory_limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).ok();
    let machine = read(Path::new("proc/meminfo")).and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.strip_suffix("kB"))?;
        Some(total.trim().parse::<u64>().ok()? << 10)
    });
    let memberships = read(Path::new("proc/self/cgroup")).unwrap_or_default();
    let groups = memberships.lines().filter_map(|line| {
        let (_, membership) = line.split_once(':')?;
        let (controllers, group) = membership.split_once(':')?;
        // Version 2 has a single hierarchy for all controllers, and does not name them.
        let (dir, file) = match controllers {
            "" => ("sys/fs/cgroup", "memory.max"),
            "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => return None,
        };
        // Inside a container, the groups above it are not visible. A value that is not a number means no
        // limit.
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        groups.filter_map(|group| read(&Path::new(dir).join(group).join(file))?.trim().parse().ok()).min()
    });
    groups.chain(machine).min()
}

/// `proc_pid_stat(5)` numbers the fields from 1. The first one after the program's name in brackets is the
/// third.
fn parse(stat: &str, boot: &str, units: Units) -> Option<Usage> {
    const FIRST_AFTER_NAME: usize = 3;
    let after_name = &stat[stat.rfind(')')? + 1..];
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let field = |number: usize| fields.get(number - FIRST_AFTER_NAME)?.parse::<u64>().ok();
    let booted: u64 = boot.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()?;
    let seconds = |ticks: u64| ticks as f64 / units.ticks_per_second as f64;
    Some(Usage {
        cpu_seconds: seconds(field(14)? + field(15)?),
        threads: field(20)?,
        start_seconds: booted as f64 + seconds(field(22)?),
        virtual_bytes: field(23)?,
        resident_bytes: field(24)? * units.page_bytes,
        open_fds: 0,
        max_fds: None,
    })
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_name_with_brackets_and_blanks_does_not_shift_the_fields() {
        let stat = "42 (an odd) name) S 1 42 42 0 -1 4194560 900 0 3 0 150 50 0 0 20 0 7 0 1000 123456789 250 \
                    18446744073709551615 1 1 0 0";
        let boot = "cpu 1 2 3\nbtime 1700000000\nprocesses 9\n";
        let usage = parse(stat, boot, Units { ticks_per_second: 100, page_bytes: 4096 }).unwrap();
        let expected = Usage {
            cpu_seconds: 2.0,
            resident_bytes: 250 * 4096,
            virtual_bytes: 123_456_789,
            threads: 7,
            open_fds: 0,
            max_fds: None,
            start_seconds: 1_700_000_010.0,
        };
        assert_eq!(usage, expected);
    }

    #[test]
    fn what_is_not_a_stat_line_is_no_usage() {
        let units = Units { ticks_per_second: 100, page_bytes: 4096 };
        for stat in ["", "42 name S 1", "42 (name) S 1 42"] {
            assert_eq!(parse(stat, "btime 1\n", units), None, "{stat:?}");
        }
    }

    #[test]
    fn this_process_uses_what_it_uses() {
        let before = Usage::now().unwrap();
        let files: Vec<_> = (0..200).map(|_| std::fs::File::open("/proc/self/stat").unwrap()).collect();
        let memory = vec![1u8; 64 << 20];
        let after = Usage::now().unwrap();
        // Other tests in this process open and close files as well.
        assert!(after.open_fds >= before.open_fds + files.len() as u64 / 2, "{before:?} {after:?}");
        assert!(
            after.resident_bytes >= before.resident_bytes + (memory.len() as u64) / 2,
            "{before:?} {after:?}"
        );
        assert!(after.cpu_seconds >= before.cpu_seconds);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        // The kernel's boot time may be a second off.
        assert!((now - 3600.0..now + 2.0).contains(&after.start_seconds), "{after:?} at {now}");
    }

    #[test]
    fn the_memory_limit_is_the_lowest_of_machine_and_cgroups() {
        const GIB: u64 = 1 << 30;
        type Files<'a> = &'a [(&'a str, &'a str)];
        let table: [(Files<'_>, Option<u64>); 6] = [
            (&[], None),
            (&[("proc/meminfo", "MemFree: 1 kB\nMemTotal:    4194304 kB\n")], Some(4 * GIB)),
            // A systemd unit in a slice with a lower limit, on version 2.
            (
                &[
                    ("proc/meminfo", "MemTotal: 4194304 kB\n"),
                    ("proc/self/cgroup", "0::/a.slice/b.service\n"),
                    ("sys/fs/cgroup/a.slice/b.service/memory.max", "2147483648\n"),
                    ("sys/fs/cgroup/a.slice/memory.max", "1073741824\n"),
                ],
                Some(GIB),
            ),
            (&[("proc/self/cgroup", "0::/a\n"), ("sys/fs/cgroup/a/memory.max", "max\n")], None),
            // Containers, on version 2 and on version 1, where the path is the host's.
            (&[("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "1073741824\n")], Some(GIB)),
            (
                &[
                    ("proc/self/cgroup", "5:cpu,cpuacct:/docker/c\n4:memory:/docker/c\n0::/docker/c\n"),
                    ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1073741824\n"),
                ],
                Some(GIB),
            ),
        ];
        for (files, expected) in table {
            let root = tempfile::tempdir().unwrap();
            for (path, text) in files {
                let path = root.path().join(path);
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
            assert_eq!(memory_limit_below(root.path()), expected, "{files:?}");
        }
    }

    #[test]
    fn every_sample_has_its_help_and_its_type() {
        let text = render("broker", "1.2.3");
        assert!(text.contains("evenkeel_build_info{component=\"broker\",version=\"1.2.3\"} 1\n"), "{text}");
        for name in ["process_cpu_seconds_total", "process_resident_memory_bytes", "process_open_fds"] {
            assert!(text.contains(&format!("# HELP {name} ")) && text.contains(&format!("# TYPE {name} ")));
            let value = text.lines().find_map(|line| line.strip_prefix(&format!("{name} "))).unwrap();
            assert!(value.parse::<f64>().unwrap() >= 0.0, "{text}");
        }
    }
}
