package evenkeel.client;

import evenkeel.v1.PoolsOuterClass;
import evenkeel.v1.PoolsOuterClass.Assignment;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;
import org.jspecify.annotations.Nullable;

/**
 * What a pool's member has to do next, from the assignments that it has seen. It has no I/O and no
 * clock.
 */
final class Shards {
  /** One ownership of one shard. */
  record Token(int shard, long token) {
    static Set<Token> of(List<PoolsOuterClass.Grant> grants) {
      return grants.stream()
          .map(grant -> new Token(grant.getShard(), grant.getToken()))
          .collect(Collectors.toCollection(LinkedHashSet::new));
    }

    PoolsOuterClass.Grant message() {
      return PoolsOuterClass.Grant.newBuilder().setShard(shard).setToken(token).build();
    }
  }

  record Task(Token grant, boolean loads, boolean mayDecline) {}

  final Set<Token> loaded = new HashSet<>();

  /** Loaded as far as it went, and to be unloaded. */
  final Set<Token> failed = new HashSet<>();

  /** Their unload has failed in a rebalance. They stay, and their work has to start again. */
  final Set<Token> interrupted = new HashSet<>();

  /** These two are sent with heartbeats. */
  final Set<Token> released = new HashSet<>();

  final Set<Token> declined = new HashSet<>();

  private long revision = -1;
  private boolean mustUnload;
  private Set<Token> keep = Set.of();
  private Set<Token> asked = Set.of();

  /** The shards for which a callback runs, and those that are loaded. */
  private final Set<Integer> busy = new HashSet<>();

  private final Set<Integer> occupied = new HashSet<>();

  /** Grants that may need a task. Loads wait apart, so that none holds up an unload. */
  private final Deque<Token> due = new ArrayDeque<>();

  private final Deque<Token> loads = new ArrayDeque<>();

  /**
   * Begins with a new member id. Callbacks of the last may still run, and a new grant of their
   * shard waits for them.
   */
  void restart() {
    revision = -1;
    mustUnload = false;
  }

  void unloadAll() {
    if (!mustUnload) {
      mustUnload = true;
      review();
    }
  }

  void assign(Assignment assignment) {
    if (assignment.getRevision() >= revision) {
      revision = assignment.getRevision();
      keep = Token.of(assignment.getKeepList());
      asked = Token.of(assignment.getUnloadList());
      // A release is repeated until an assignment shows that it has arrived.
      released.removeIf(grant -> !isGranted(grant));
      declined.retainAll(asked);
      review();
    }
  }

  long revision() {
    return revision;
  }

  boolean isGranted(Token grant) {
    return keep.contains(grant) || asked.contains(grant);
  }

  Set<Token> granted() {
    var granted = new HashSet<>(keep);
    granted.addAll(asked);
    return granted;
  }

  boolean hasGrants() {
    return !keep.isEmpty() || !asked.isEmpty();
  }

  boolean isUnloaded() {
    return loaded.isEmpty() && busy.isEmpty();
  }

  /** Begins a task, whose end goes to {@link #finish}. */
  @Nullable Task next(boolean mayLoad, boolean mayUnload) {
    Task task = mayUnload ? next(due, mayLoad) : null;
    return task == null && (mayLoad || mustUnload) ? next(loads, true) : task;
  }

  private @Nullable Task next(Deque<Token> queue, boolean mayLoad) {
    while (!queue.isEmpty()) {
      Token grant = queue.remove();
      Task task = busy.contains(grant.shard) || released.contains(grant) ? null : taskFor(grant);
      if (task != null && task.loads && !mayLoad) {
        loads.add(grant);
      } else if (task != null) {
        busy.add(grant.shard);
        return task;
      }
    }
    return null;
  }

  void finish(Task task, boolean isDeclined) {
    Token grant = task.grant;
    if (!busy.remove(grant.shard)) {
      throw new IllegalStateException(task + " was not running");
    }
    if (task.loads) {
      loaded.add(grant);
      interrupted.remove(grant);
      occupied.add(grant.shard);
    } else if (isDeclined) {
      declined.add(grant);
    } else {
      loaded.remove(grant);
      failed.remove(grant);
      interrupted.remove(grant);
      occupied.remove(grant.shard);
      if (isGranted(grant)) {
        released.add(grant);
      } else {
        review();
      }
    }
    due.addFirst(grant);
  }

  private @Nullable Task taskFor(Token grant) {
    if (loaded.contains(grant)) {
      if (mustUnload || failed.contains(grant) || !isGranted(grant)) {
        return new Task(grant, false, false);
      }
      if (interrupted.contains(grant)) {
        return new Task(grant, true, false);
      }
      return asked.contains(grant) && !declined.contains(grant)
          ? new Task(grant, false, true)
          : null;
    }
    if (keep.contains(grant) && !mustUnload) {
      return occupied.contains(grant.shard) ? null : new Task(grant, true, false);
    }
    if (isGranted(grant)) {
      released.add(grant);
    }
    return null;
  }

  private void review() {
    due.clear();
    due.addAll(loaded);
    asked.stream().filter(grant -> !loaded.contains(grant)).forEach(due::add);
    loads.clear();
    keep.stream().filter(grant -> !loaded.contains(grant)).forEach(loads::add);
  }
}
