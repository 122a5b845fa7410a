package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/** Waits for the only shard of a pool. */
final class PoolAcquisition extends Acquisition<PoolLock> {
  private static final ShardHandler HOLDER =
      new ShardHandler() {
        @Override
        public void load(Grant grant) {}

        @Override
        public void unload(Grant grant) {}

        @Override
        public boolean mayUnload(Grant grant) {
          return false;
        }
      };

  private final Gateways gateways;
  private final MemberOptions join;
  private @Nullable Worker worker;

  PoolAcquisition(Gateways gateways, MemberOptions join, LockOptions options) {
    super(gateways, join.poolName(), options);
    this.gateways = gateways;
    this.join = join;
  }

  @Override
  CompletableFuture<PoolLock> contend() {
    // If it joined again, it would hold a lock that nobody uses.
    var current = new Worker(gateways, join, HOLDER, /* rejoins= */ false);
    worker = current;
    return current
        .start(callTimeout(), self)
        .thenCompose(joined -> granted(current))
        .thenCompose(
            grant -> {
              CompletableFuture<Void> raised =
                  options.raisesFence
                      ? grant.records.raiseFence(List.of(), callTimeout(), self)
                      : completedFuture(null);
              return raised.handle(
                  (done, error) -> {
                    // The next holder may have fenced it by now, which must not end the wait.
                    if (grant.isLost()) {
                      throw leaseEnded();
                    } else if (error != null) {
                      throw Futures.cause(error);
                    }
                    holdUntil(grant.expiry);
                    return new PoolLock(current, grant);
                  });
            });
  }

  /** A join in doubt is withdrawn before the next, so that they do not pile up in an outage. */
  @Override
  CompletableFuture<Void> withdraw() {
    return worker == null ? completedFuture(null) : worker.release();
  }

  private CompletableFuture<Grant> granted(Worker current) {
    var granted = new CompletableFuture<Grant>();
    Runnable check =
        () -> {
          if (!current.owned().isEmpty()) {
            granted.complete(current.owned().get(0));
          } else if (left() == 0 && !current.hasGrants()) {
            granted.completeExceptionally(timedOut());
          }
        };
    current.onProgress(check);
    Futures.after(granted, () -> current.onProgress(() -> {}));
    loop.onTimeout(granted, left() + 1, check);
    Futures.on(
        current.stopped,
        done -> granted.completeExceptionally(leaseEnded()),
        granted::completeExceptionally);
    self.onCancel(granted::completeExceptionally);
    check.run();
    return granted;
  }

  private static UnavailableException leaseEnded() {
    return new UnavailableException("the lease ended before the lock was held; try again");
  }
}
