package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import evenkeel.client.Renewals.Kept;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.LongFunction;

/**
 * Keeps the records of a session or a key lock alive, settles its puts in doubt, and deletes them
 * in the end.
 */
final class Keeper implements Loop.Resource {
  /**
   * A put without an outcome. A key has one at a time, so that one in doubt cannot overtake the
   * next.
   */
  private record Put(Bytes key, Batch batch, CompletableFuture<Void> settled) {}

  private static final int RECORDS_MAX = 10_000;
  private static final long TTL_MAX = Duration.ofDays(365).toMillis();

  final Expiry expiry;
  private final RecordCalls records;
  private final Loop loop;
  private final Renewals renewals;
  private final long ttl;
  private final Map<Bytes, Kept> held = new HashMap<>();
  private final Map<Bytes, Put> writing = new HashMap<>();

  private final CompletableFuture<Void> released = new CompletableFuture<>();
  private Loop.Timer timer = Loop.Timer.NONE;
  private boolean isRenewing;
  private boolean isClosed;
  private int deletions;
  private int rounds;

  Keeper(RecordCalls records, long ttl) {
    if (ttl < 1000 || ttl > TTL_MAX) {
      throw new InvalidArgumentException(
          "the TTL is " + ttl + " ms; give 1 second to 365 days", "BAD_TTL", Map.of());
    }
    this.records = records;
    this.ttl = ttl;
    loop = records.gateways().loop;
    expiry = new Expiry(loop);
    renewals = new Renewals(records.gateways(), records.fence());
    loop.hold(this);
    Futures.after(expiry.ended, this::review);
  }

  CompletableFuture<Result> put(Operation operation, Caller caller) {
    return inTurn(
        operation.key,
        Time.now() + loop.timeout,
        caller,
        left -> write(operation.withTtl(Duration.ofMillis(ttl)), left, caller));
  }

  /** One attempt at a key lock. */
  CompletableFuture<Taken> take(Bytes key, Bytes value, long timeout, Caller caller) {
    Operation lock =
        Operation.put(key, value).withTtl(Duration.ofMillis(ttl)).as(Operation.Kind.LOCK);
    return write(lock, timeout, caller)
        .thenApply(
            result ->
                new Taken(
                    this,
                    new Guard(key, result.revision().orElseThrow()),
                    result.token().orElseThrow()));
  }

  /** A key lock that is held. */
  record Taken(Keeper keeper, Guard guard, long token) {}

  CompletableFuture<Void> delete(Bytes key, Caller caller) {
    return inTurn(
        key,
        Time.now() + loop.timeout,
        caller,
        left -> {
          Kept kept = held.remove(key);
          if (kept == null) {
            return completedFuture(null);
          }
          review();
          var deleted = new CompletableFuture<Void>();
          Futures.forward(deleteAll(List.of(kept)), deleted);
          String unknown =
              "the delete of '" + key + "' has no outcome yet, and continues in the background";
          Runnable giveUp =
              () -> deleted.completeExceptionally(new OutcomeUnknownException(unknown));
          loop.onTimeout(deleted, left, giveUp);
          caller.onCancel(cause -> giveUp.run());
          return deleted;
        });
  }

  @Override
  public CompletableFuture<Void> release() {
    isClosed = true;
    expiry.release();
    review();
    return released;
  }

  private <T> CompletableFuture<T> inTurn(
      Bytes key, long deadline, Caller caller, LongFunction<CompletableFuture<T>> write) {
    Put earlier = writing.get(key);
    if (earlier == null || expiry.isOver()) {
      return write.apply(deadline - Time.now());
    }
    var turn = new CompletableFuture<Void>();
    Futures.forward(earlier.settled, turn);
    loop.onTimeout(
        turn,
        deadline - Time.now(),
        () ->
            turn.completeExceptionally(
                new UnavailableException(
                    "an earlier put of '" + key + "' has no outcome yet; try again")));
    caller.onCancel(turn::completeExceptionally);
    return turn.thenCompose(settled -> inTurn(key, deadline, caller, write));
  }

  private CompletableFuture<Result> write(Operation operation, long timeout, Caller caller) {
    if (expiry.isOver()) {
      throw new FencedException("the session is lost or closed; open another", "FENCED", Map.of());
    }
    records.checkHeld();
    if (!held.containsKey(operation.key) && held.size() + writing.size() >= RECORDS_MAX) {
      String message = "a session has at most " + RECORDS_MAX + " records; open another";
      throw new InvalidArgumentException(message, "TOO_MANY_OPERATIONS", Map.of());
    }
    var put =
        new Put(
            operation.key,
            new Batch(records.gateways(), records.fence(), List.of(operation)),
            new CompletableFuture<>());
    writing.put(put.key, put);
    long deadline = Time.now() + timeout;
    var outcome = new CompletableFuture<Result>();
    Futures.on(
        put.batch.send(timeout, caller),
        results -> {
          boolean isLate = isDue(put.batch.doubt.since);
          Futures.after(
              keep(put, results.get(0), deadline),
              () -> {
                if (isLate && expiry.isOver()) {
                  String applied = "the put of '" + put.key + "' was applied";
                  outcome.completeExceptionally(
                      new OutcomeUnknownException(
                          applied + ", but the session has ended meanwhile; open another"));
                } else {
                  outcome.complete(results.get(0));
                }
              });
          if (!outcome.isDone()) {
            String unknown = "the put of '" + put.key + "' continues in the background";
            caller.onCancel(
                cause -> outcome.completeExceptionally(new OutcomeUnknownException(unknown)));
          }
        },
        error -> {
          if (put.batch.doubt.exists()) {
            settle(put, operation.kind == Operation.Kind.LOCK, Time.now() + ttl);
          } else {
            end(put);
          }
          outcome.completeExceptionally(error);
        });
    return outcome;
  }

  /**
   * Repeats a put until it has an outcome. An attempt at a lock replaces no record, so it is
   * repeated like a release. Any other put could replace a newer record, and is given up within a
   * TTL of the session's end.
   */
  private void settle(Put put, boolean isLock, long until) {
    Futures.on(
        isLock
            ? loop.releases.persist(() -> put.batch.send(loop.timeout, new Caller()))
            : put.batch.send(Math.min(ttl, loop.timeout), new Caller()),
        results -> {
          var _ = keep(put, results.get(0), Time.now() + loop.timeout);
        },
        error -> {
          boolean isWanted = !isLock && (!expiry.isOver() || Time.now() < until);
          if (isWanted && error.isTransient() && !loop.isClosed()) {
            loop.schedule(Time.backoff(6), () -> settle(put, /* isLock= */ false, until));
          } else {
            end(put);
          }
        });
  }

  /** Whether a record needs a renewal that was written or renewed then. */
  private boolean isDue(long renewed) {
    return Time.now() >= renewed + ttl / 3;
  }

  /**
   * Ends a put that has succeeded. Any attempt in doubt may have written its record, so after a
   * slow put only a renewal can tell that it has time left. If that fails, the time of the put
   * stands.
   */
  private CompletableFuture<Void> keep(Put put, Result written, long deadline) {
    var kept = new Kept(put.key, written, put.batch.doubt.since);
    CompletableFuture<Void> confirmed =
        isDue(kept.renewed) && !expiry.isOver()
            ? renewals.renew(List.of(kept), deadline, this::renewed)
            : completedFuture(null);
    Futures.after(
        confirmed,
        () -> {
          // The earlier revision was still there when it was last renewed.
          Kept earlier = held.put(put.key, kept);
          kept.renewed = Math.max(kept.renewed, earlier == null ? 0 : earlier.renewed);
          end(put);
        });
    return put.settled;
  }

  private void end(Put put) {
    writing.remove(put.key);
    put.batch.finish();
    review();
    put.settled.complete(null);
  }

  /** Follows every change: moves the expiry, and starts what is due. */
  private void review() {
    timer.cancel();
    if (isClosed) {
      cleanUp();
      return;
    }
    long oldest = held.values().stream().mapToLong(kept -> kept.renewed).min().orElse(Time.NEVER);
    expiry.moveTo(oldest + ttl);
    if (expiry.isOver()) {
      // The holder of a lost session may still be stopping, so its records stay for as long as they
      // were certain to.
      long last = held.values().stream().mapToLong(kept -> kept.renewed + ttl).max().orElse(0);
      timer.cancel();
      timer = loop.schedule(Math.max(last - Time.now(), 0), () -> Loop.release(this));
    } else if (!isRenewing && !held.isEmpty()) {
      long due = oldest + ttl / 3 - Time.now();
      // Records stay due after a failure, and while they are being rewritten.
      rounds = due > 0 ? 0 : rounds;
      timer =
          loop.schedule(
              due > 0 || rounds == 0 ? due : Math.min(Time.backoff(rounds), expiry.left() / 4),
              this::renew);
    }
  }

  private void renew() {
    if (expiry.isOver()) {
      return;
    }
    isRenewing = true;
    rounds++;
    CompletableFuture<Void> round =
        renewals.renew(List.copyOf(held.values()), Time.now() + expiry.left(), this::renewed);
    Futures.on(
        round,
        done -> {},
        error -> {
          if (error instanceof FencedException) {
            expiry.end();
          }
          if (!isClosed) {
            loop.warn("cannot renew a session's records: " + error.getMessage(), null);
          }
        });
    // If a renewal is slow, the next does not wait for it (a hedged request). A proxy may have sent
    // it to a dead gateway.
    var turn = new CompletableFuture<Void>();
    loop.onTimeout(turn, ttl / 6, () -> turn.complete(null));
    Futures.after(
        round,
        () -> {
          if (!turn.complete(null)) {
            review();
          }
        });
    Futures.after(
        turn,
        () -> {
          isRenewing = false;
          review();
        });
  }

  private void renewed(List<Kept> part, Set<Kept> changed, long sent) {
    for (Kept kept : part) {
      if (!changed.contains(kept)) {
        kept.renewed = Math.max(kept.renewed, sent);
      } else if (!writing.containsKey(kept.key) && kept.equals(held.get(kept.key))) {
        expiry.end();
      }
    }
  }

  private void cleanUp() {
    if (!held.isEmpty()) {
      List<Kept> left = List.copyOf(held.values());
      held.clear();
      Futures.on(
          deleteAll(left),
          done -> {},
          error ->
              loop.warn("a session's records are left to expire: " + error.getMessage(), null));
    }
    if (writing.isEmpty() && deletions == 0) {
      loop.drop(this);
      released.complete(null);
    }
  }

  private CompletableFuture<Void> deleteAll(List<Kept> some) {
    var deleted = new CompletableFuture<Void>();
    deletions++;
    Futures.after(
        deleted,
        () -> {
          deletions--;
          review();
        });
    Futures.on(
        loop.releases.persist(() -> renewals.delete(some, Time.now() + loop.timeout)),
        deleted::complete,
        error -> {
          // Even a gateway that turns a release away may have passed parts of it on.
          boolean isRefusal = error instanceof RefusedException && !error.isTransient();
          deleted.completeExceptionally(
              isRefusal ? error : new OutcomeUnknownException(String.valueOf(error.getMessage())));
        });
    return deleted;
  }
}
