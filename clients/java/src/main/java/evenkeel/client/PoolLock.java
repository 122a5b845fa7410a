package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/**
 * A held lock that is a pool with one shard. Write through it, so that a write is refused once it
 * has ended.
 */
public final class PoolLock extends Scope implements Lease, Handle {
  private final Worker worker;
  private final Grant grant;

  PoolLock(Worker worker, Grant grant) {
    super(grant.records.endingWith(grant::isLost));
    this.worker = worker;
    this.grant = grant;
  }

  /** Greater than the token of every earlier holder. */
  public long token() {
    return grant.token();
  }

  /** As {@link Grant#fence}. */
  public String fence() {
    return grant.fence();
  }

  @Override
  public boolean isLost() {
    return grant.isLost();
  }

  @Override
  public CompletableFuture<Void> whenLost() {
    return grant.whenLost();
  }

  @Override
  public void close() {
    loop.close(worker);
  }

  @Override
  public CompletableFuture<Void> closeAsync() {
    return loop.closeAsync(worker);
  }
}
