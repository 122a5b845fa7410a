package evenkeel.client;

import evenkeel.v1.RecordsOuterClass.RequestId;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.SequencedSet;
import java.util.Set;
import org.jspecify.annotations.Nullable;

/**
 * Makes retried writes apply at most once, and abandoned ones never after a later write of their
 * key.
 *
 * <p>A client id has one write in flight, so there are as many as there have been concurrent
 * writes. A partition refuses a lower sequence than it has seen, so the client id of an abandoned
 * write is kept for the next write of one of its keys, its heir.
 */
final class RequestIds {
  /** The client remembers so many keys of abandoned writes, and then forgets the oldest write. */
  static final int ABANDONED_KEYS_MAX = 16_384;

  record Id(long client, long sequence) {
    Id plus(long steps) {
      return new Id(client, sequence + steps);
    }

    RequestId message() {
      return RequestId.newBuilder().setClientId(client).setSequence(sequence).build();
    }
  }

  /** What a write gets that asks for an id. */
  sealed interface Offer {}

  /** The id of one write and all its retries, and the abandoned write whose client id that has. */
  record Loan(Id id, @Nullable Abandoned supersedes) implements Offer {}

  /** A write without effect, after which an abandoned write of its key can no longer be applied. */
  record Barrier(Id id, Bytes key, Abandoned supersedes) implements Offer {}

  /** How a write has ended. */
  enum Outcome {
    /** Its partition has seen its id. */
    LOGGED,
    IN_DOUBT,
    NOT_APPLIED
  }

  /** A write in doubt. The next sequence is for barriers, and the one after that for its heir. */
  static final class Abandoned {
    private final Set<Bytes> keys;
    private Id id;
    private boolean hasHeir;

    private Abandoned(Id id, Set<Bytes> keys) {
      this.id = id;
      this.keys = keys;
    }
  }

  /** The last id that was used of each client id that is free. */
  private final Deque<Id> idle = new ArrayDeque<>();

  /** The writes that may still be applied, oldest first. */
  private final SequencedSet<Abandoned> abandoned = new LinkedHashSet<>();

  private final Map<Bytes, SequencedSet<Abandoned>> byKey = new HashMap<>();

  /** The sum of the keys of all abandoned writes. */
  private int abandonedKeys;

  boolean hasAbandoned() {
    return !abandoned.isEmpty();
  }

  boolean isAbandoned(Bytes key) {
    return byKey.containsKey(key);
  }

  /**
   * The id for a write of these keys, or else a barrier that must pass first: a write has only one
   * id, so it can supersede only one other.
   */
  Offer borrow(List<Bytes> keys, boolean isFresh) {
    Abandoned earlier = null;
    for (Bytes key : keys) {
      SequencedSet<Abandoned> writes = byKey.get(key);
      if (writes == null) {
        continue;
      }
      Abandoned first = writes.getFirst();
      boolean isSecond = earlier != null && !earlier.equals(first);
      if (isFresh || first.hasHeir || writes.size() > 1 || isSecond) {
        // Concurrent writes of the key then share the work.
        writes.addLast(first);
        return new Barrier(first.id.plus(1), key, first);
      }
      earlier = first;
    }
    if (earlier == null) {
      return borrowAny(isFresh);
    }
    earlier.hasHeir = true;
    return new Loan(earlier.id.plus(2), earlier);
  }

  /**
   * The id for a write that follows no abandoned one. A fresh one has a client id that no copy of
   * this process has. It takes the place of an idle one, so that their number does not grow.
   */
  Loan borrowAny(boolean isFresh) {
    Id last = idle.poll();
    return new Loan(last == null || isFresh ? new Id(FreshIds.next(), 1) : last.plus(1), null);
  }

  /** The barrier's partition has seen its sequence, or a later one. */
  void passed(Barrier barrier) {
    forget(barrier.supersedes);
  }

  /** Takes the id of a write that will not be sent again. */
  void giveBack(Loan loan, List<Bytes> keys, Outcome outcome) {
    Set<Bytes> inherited = Set.of();
    Abandoned earlier = loan.supersedes;
    if (earlier != null && abandoned.contains(earlier)) {
      if (outcome == Outcome.NOT_APPLIED) {
        earlier.id = loan.id;
        earlier.hasHeir = false;
        return;
      }
      forget(earlier);
      inherited = earlier.keys;
    }
    if (outcome != Outcome.IN_DOUBT) {
      idle.push(loan.id);
      return;
    }
    var write = new Abandoned(loan.id, new HashSet<>(keys));
    write.keys.addAll(inherited);
    abandoned.add(write);
    write.keys.forEach(key -> byKey.computeIfAbsent(key, _ -> new LinkedHashSet<>()).add(write));
    abandonedKeys += write.keys.size();
    while (abandonedKeys > ABANDONED_KEYS_MAX) {
      forget(abandoned.getFirst());
    }
  }

  /** Makes the write's client id idle, unless its heir has that. */
  private void forget(Abandoned write) {
    if (!abandoned.remove(write)) {
      return;
    }
    abandonedKeys -= write.keys.size();
    for (Bytes key : write.keys) {
      byKey.computeIfPresent(
          key,
          (_, writes) -> {
            writes.remove(write);
            return writes.isEmpty() ? null : writes;
          });
    }
    if (!write.hasHeir) {
      idle.push(write.id.plus(1));
    }
  }
}
