package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/**
 * Waits for a key lock. A keeper that it gives up deletes the record, if it turns out to have one.
 */
final class KeyAcquisition extends Acquisition<Keeper.Taken> {
  /** A waiter tries again after this long, even if it has observed nothing. */
  private static final long OBSERVE_MILLIS = 60_000;

  private final RecordCalls records;
  private final Bytes key;
  private final Bytes value;
  private @Nullable Keeper keeper;

  KeyAcquisition(RecordCalls records, Bytes key, Bytes value, LockOptions options) {
    super(records.gateways(), key, options);
    this.records = records;
    this.key = key;
    this.value = value;
  }

  @Override
  CompletableFuture<Keeper.Taken> contend() {
    keeper = new Keeper(records, options.ttl);
    var taken = new CompletableFuture<Keeper.Taken>();
    take(keeper, taken);
    return taken;
  }

  /** An attempt in doubt is settled before the next, so that they do not pile up in an outage. */
  @Override
  CompletableFuture<Void> withdraw() {
    return keeper == null ? completedFuture(null) : keeper.release();
  }

  private void take(Keeper current, CompletableFuture<Keeper.Taken> taken) {
    Futures.on(
        Futures.start(() -> current.take(key, value, callTimeout(), self)),
        lock -> {
          if (current.expiry.left() < options.ttl / 3) {
            taken.completeExceptionally(
                new UnavailableException("the lock ran out as it was acquired; raise its TTL"));
          } else {
            holdUntil(current.expiry);
            taken.complete(lock);
          }
        },
        error -> {
          if (!(error instanceof PreconditionFailedException)) {
            taken.completeExceptionally(error);
          } else if (left() == 0) {
            taken.completeExceptionally(timedOut());
          } else {
            Futures.on(vacancy(), free -> take(current, taken), taken::completeExceptionally);
          }
        });
  }

  /** Completes when another attempt is worthwhile. */
  private CompletableFuture<Void> vacancy() {
    var leaders =
        new Subscription<>(records.gateways(), Source.leaders(key, /* anyRecord= */ true));
    leaders.open();
    return untilVacant(leaders, Time.now() + Math.min(left(), OBSERVE_MILLIS))
        .whenComplete((free, error) -> Loop.release(leaders));
  }

  private CompletableFuture<Void> untilVacant(
      Subscription<?, Optional<Leader>> leaders, long until) {
    return leaders
        .poll(until - Time.now(), self)
        .thenCompose(
            observed ->
                observed.flatMap(leader -> leader).isPresent()
                    ? untilVacant(leaders, until)
                    : completedFuture(null));
  }
}
