package evenkeel.client;

import evenkeel.v1.PoolsOuterClass.Fence;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;

/**
 * The ownership of one shard. Its writes throw {@link FencedException} in every partition that a
 * later owner has used. Its reads first shut earlier owners out of the partitions that they read,
 * so no late write can outdate the result.
 */
public final class Grant extends Scope implements Lease {
  final Expiry expiry;
  private final Expiry ofMember;
  private final String pool;
  private final Shards.Token token;

  Grant(Gateways gateways, String pool, Shards.Token token, Expiry ofMember) {
    super(
        RecordCalls.ofOwner(
            gateways,
            Fence.newBuilder()
                .setPool(pool)
                .setShard(token.shard())
                .setToken(token.token())
                .build()));
    this.pool = pool;
    this.token = token;
    this.ofMember = ofMember;
    expiry = new Expiry(loop);
  }

  public String pool() {
    return pool;
  }

  public int shard() {
    return token.shard();
  }

  /** Greater than the token of every earlier grant. */
  public long token() {
    return token.token();
  }

  /**
   * For {@link Client.Builder#fence} or {@code EVENKEEL_FENCE}, so that another process can write
   * as this owner.
   */
  public String fence() {
    return pool + "/" + shard() + "/" + token();
  }

  /** Makes these partitions, or else all, refuse the writes of earlier owners. */
  public void raiseFence(int... partitions) {
    List<Integer> ids = IntStream.of(partitions).boxed().toList();
    loop.call(caller -> records.raiseFence(ids, loop.timeout, caller));
  }

  /** True once the shard has to go. Writes still succeed until the next owner comes. */
  @Override
  public boolean isLost() {
    return expiry.isOver() || ofMember.isOver();
  }

  /** Completes once the shard has to go, also if its member is closed. */
  @Override
  public CompletableFuture<Void> whenLost() {
    return expiry.whenOver();
  }

  @Override
  public String toString() {
    return "Grant[" + fence() + "]";
  }

  void end() {
    expiry.end();
  }
}
