package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import evenkeel.client.Renewals.Kept;
import java.time.Duration;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.LongFunction;
import org.jspecify.annotations.Nullable;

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

  /** The puts whose callers have given up. */
  private final Set<Put> inDoubt = new HashSet<>();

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
    return put.batch
        .send(timeout, caller)
        .whenComplete(
            (results, error) -> {
              if (error != null && put.batch.doubt.exists()) {
                inDoubt.add(put);
                review();
                settle(put, 0);
              } else {
                end(put, error == null ? results.get(0) : null);
              }
            })
        .thenApply(results -> results.get(0));
  }

  /** Repeats a put until it has an outcome, or its record would have expired. */
  private void settle(Put put, int failures) {
    long deadline = put.batch.doubt.since + ttl;
    Futures.on(
        put.batch.send(deadline - Time.now(), new Caller()),
        results -> end(put, results.get(0)),
        error -> {
          if (error.isTransient() && put.batch.doubt.exists() && Time.now() < deadline) {
            loop.schedule(Time.backoff(failures), () -> settle(put, failures + 1));
            return;
          }
          if (put.batch.doubt.exists()) {
            expiry.end();
          }
          end(put, null);
        });
  }

  private void end(Put put, @Nullable Result written) {
    writing.remove(put.key);
    inDoubt.remove(put);
    if (written != null) {
      // The earlier revision was still there when it was last renewed.
      Kept earlier = held.get(put.key);
      held.put(
          put.key,
          new Kept(
              put.key,
              written,
              Math.max(put.batch.doubt.since, earlier == null ? 0 : earlier.renewed)));
    }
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
    expiry.moveTo(
        inDoubt.stream().mapToLong(put -> put.batch.doubt.since).reduce(oldest, Math::min) + ttl);
    if (!expiry.isOver() && !isRenewing && !held.isEmpty()) {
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

  /** Tries for as long as the records would live. */
  private CompletableFuture<Void> deleteAll(List<Kept> some) {
    var deleted = new CompletableFuture<Void>();
    deletions++;
    Futures.after(
        deleted,
        () -> {
          deletions--;
          review();
        });
    tryDelete(some, Time.now() + ttl, deleted);
    return deleted;
  }

  private void tryDelete(List<Kept> some, long deadline, CompletableFuture<Void> deleted) {
    Futures.on(
        renewals.delete(some, Math.min(deadline, Time.now() + loop.timeout)),
        deleted::complete,
        error -> {
          long pause = Time.backoff(6);
          if (error.isTransient() && Time.now() + pause < deadline) {
            loop.schedule(pause, () -> tryDelete(some, deadline, deleted));
          } else {
            // Even a gateway that turns a release away may have passed parts of it on.
            boolean isRefusal = error instanceof RefusedException && !error.isTransient();
            deleted.completeExceptionally(
                isRefusal
                    ? error
                    : new OutcomeUnknownException(String.valueOf(error.getMessage())));
          }
        });
  }
}
