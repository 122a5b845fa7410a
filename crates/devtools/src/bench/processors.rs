//! CPU affinity of a cluster and its load generator. Only with separate processors does a measurement show
//! the cluster alone.

use std::{fmt, io};

use rustix::io::Errno;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;

/// The processors of both, by the numbers that Linux gives them. If they are shared, both lists are the same.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Processors {
    pub cluster: Vec<usize>,
    pub loader: Vec<usize>,
}

impl Processors {
    /// Divides the processors that this process may use. The loader gets `loader` of them; with 0, both use
    /// all. By default it gets a third, which is what it takes to ask a cluster for four times its capacity.
    /// A single processor is shared.
    ///
    /// # Errors
    /// If the cluster would have none.
    pub fn divide(loader: Option<usize>) -> Result<Self, String> {
        let allowed =
            sched_getaffinity(None).map_err(|error| format!("processors of this process: {error}"))?;
        divided((0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number)).collect(), loader)
    }

    pub fn are_shared(&self) -> bool {
        self.cluster == self.loader
    }

    /// Runs `start` so that the cluster's processes get their processors, and moves this process to its own.
    pub fn start<T>(&self, start: impl FnOnce() -> T) -> io::Result<T> {
        if self.are_shared() {
            return Ok(start());
        }
        move_this_process(&set(&self.loader))?;
        on(&set(&self.cluster), start)
    }
}

impl fmt::Display for Processors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listed =
            |processors: &[usize]| processors.iter().map(usize::to_string).collect::<Vec<_>>().join(", ");
        let (cluster, loader) = (listed(&self.cluster), listed(&self.loader));
        match self.are_shared() {
            true => {
                write!(f, "processors: {cluster}, shared by the cluster and the loader")
            }
            false => write!(f, "processors: {cluster} for the cluster alone, {loader} for the loader"),
        }
    }
}

fn divided(mut allowed: Vec<usize>, loader: Option<usize>) -> Result<Processors, String> {
    let loader = loader.unwrap_or(if allowed.len() > 1 { allowed.len().div_ceil(3) } else { 0 });
    if loader == 0 {
        return Ok(Processors { cluster: allowed.clone(), loader: allowed });
    }
    match allowed.len().checked_sub(loader) {
        // The first processors are those that a machine most often uses for other things too.
        Some(rest @ 1..) => Ok(Processors { loader: allowed.split_off(rest), cluster: allowed }),
        _ => Err(format!("{loader} of {} processors leave the cluster none", allowed.len())),
    }
}

fn set(processors: &[usize]) -> CpuSet {
    let mut set = CpuSet::new();
    processors.iter().for_each(|number| set.set(*number));
    set
}

/// Linux binds threads, and a new process inherits its processors from the thread that starts it.
fn on<T>(processors: &CpuSet, work: impl FnOnce() -> T) -> io::Result<T> {
    let before = sched_getaffinity(None)?;
    sched_setaffinity(None, processors)?;
    let done = work();
    sched_setaffinity(None, &before)?;
    Ok(done)
}

fn move_this_process(processors: &CpuSet) -> io::Result<()> {
    for task in std::fs::read_dir("/proc/self/task")? {
        let thread = task?.file_name().to_str().and_then(|id| id.parse().ok()).and_then(Pid::from_raw);
        match thread.map_or(Ok(()), |thread| sched_setaffinity(Some(thread), processors)) {
            // It has ended since the directory was read.
            Err(Errno::SRCH) => {}
            moved => moved?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn loader_gets_a_third_and_cluster_at_least_one() {
        let divided = |count: usize, loader| {
            divided((0..count).collect(), loader).map(|both| (both.cluster.len(), both.loader.len()))
        };
        let by_default = [1, 2, 3, 4, 6, 16].map(|count| divided(count, None).unwrap());
        assert_eq!(by_default, [(1, 1), (1, 1), (2, 1), (2, 2), (4, 2), (10, 6)]);
        assert_eq!(divided(4, Some(1)), Ok((3, 1)));
        assert_eq!(divided(4, Some(0)), Ok((4, 4)));
        for loader in [4, 5] {
            assert!(divided(4, Some(loader)).unwrap_err().contains("leave the cluster none"));
        }
    }

    #[test]
    fn display_lists_the_processors() {
        let text = |count, loader| divided((0..count).collect(), loader).unwrap().to_string();
        assert_eq!(text(3, None), "processors: 0, 1 for the cluster alone, 2 for the loader");
        for shared in [text(1, None), text(1, Some(0))] {
            assert_eq!(shared, "processors: 0, shared by the cluster and the loader");
        }
    }

    #[test]
    fn child_inherits_affinity_and_parent_keeps_its_own() {
        let before = sched_getaffinity(None).unwrap();
        let last = (0..CpuSet::MAX_CPU).rfind(|number| before.is_set(*number)).unwrap();
        let started = on(&set(&[last]), || Command::new("cat").arg("/proc/self/status").output()).unwrap();
        let status = String::from_utf8(started.unwrap().stdout).unwrap();
        let allowed = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap();
        assert_eq!(allowed.trim(), last.to_string());
        assert!(sched_getaffinity(None).unwrap() == before);
    }
}
