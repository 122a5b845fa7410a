package evenkeel.client;

import static java.util.Objects.requireNonNull;

import evenkeel.v1.PoolsOuterClass.JoinRequest;
import java.time.Duration;
import java.util.Map;
import org.jspecify.annotations.Nullable;

/** Immutable options of a pool's member. */
public final class MemberOptions {
  final int workers;
  private final JoinRequest message;
  private final @Nullable Duration unloadTime;

  private MemberOptions(JoinRequest.Builder message, @Nullable Duration unloadTime, int workers) {
    this.message = message.build();
    this.unloadTime = unloadTime;
    this.workers = workers;
  }

  /**
   * A member of this pool, which is created if it is new. All members must name the same number of
   * shards.
   */
  public static MemberOptions pool(String pool, int shards) {
    var message = JoinRequest.newBuilder().setPool(pool).setShards(shards);
    return new MemberOptions(message.setName(ProcessName.VALUE).setTimeoutMs(10_000), null, 8);
  }

  /** The name that others see; by default the host and the process id. */
  public MemberOptions withName(String name) {
    return new MemberOptions(message.toBuilder().setName(name), unloadTime, workers);
  }

  /** Shown to whoever reads the pool, such as an address. */
  public MemberOptions withInfo(String info) {
    return new MemberOptions(message.toBuilder().setInfo(info), unloadTime, workers);
  }

  /**
   * The member expires this long after its last heartbeat: 2 seconds to 5 minutes, and by default
   * 10 seconds.
   */
  public MemberOptions withTimeout(Duration timeout) {
    int millis = (int) Math.min(Time.positive("timeout", timeout), Integer.MAX_VALUE);
    return new MemberOptions(message.toBuilder().setTimeoutMs(millis), unloadTime, workers);
  }

  /**
   * The member's lease ends this long before it expires, so each unload must fit into this time. It
   * is at most half of the timeout, and by default a tenth.
   */
  public MemberOptions withUnloadTime(Duration unloadTime) {
    return new MemberOptions(
        message.toBuilder(), requireNonNull(unloadTime, "unloadTime"), workers);
  }

  /** How many loads, and how many unloads, run at once; by default 8. */
  public MemberOptions withWorkers(int workers) {
    if (workers < 1) {
      throw new IllegalArgumentException(
          "workers is " + workers + "; at least one must run the callbacks");
    }
    return new MemberOptions(message.toBuilder(), unloadTime, workers);
  }

  /** The pool rebalances by itself while it has such a member. */
  public MemberOptions withAutomaticRebalancing() {
    return new MemberOptions(message.toBuilder().setAutomatic(true), unloadTime, workers);
  }

  JoinRequest request(String id) {
    return message.toBuilder().setMemberId(id).build();
  }

  String poolName() {
    return message.getPool();
  }

  long timeout() {
    return message.getTimeoutMs();
  }

  long leaseLength() {
    if (unloadTime == null) {
      return timeout() - timeout() / 10;
    }
    if (unloadTime.isNegative() || Time.millis(unloadTime) > timeout() / 2) {
      String message =
          "the unload time is "
              + unloadTime
              + "; give at most half of the timeout, "
              + timeout()
              + " ms";
      throw new InvalidArgumentException(message, "BAD_TIMEOUT", Map.of());
    }
    return timeout() - Time.millis(unloadTime);
  }
}
