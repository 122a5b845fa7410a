package evenkeel.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import org.jspecify.annotations.Nullable;

/** Immutable options of a lock or a campaign. */
public final class LockOptions {
  private static final LockOptions DEFAULTS = new LockOptions(10_000, Time.NEVER, null, true);

  final long ttl;
  final long maxWait;
  final boolean raisesFence;
  private final @Nullable String holder;

  private LockOptions(long ttl, long maxWait, @Nullable String holder, boolean raisesFence) {
    this.ttl = ttl;
    this.maxWait = maxWait;
    this.holder = holder;
    this.raisesFence = raisesFence;
  }

  /** A TTL of 10 seconds, and a wait that outlasts any outage. */
  public static LockOptions defaults() {
    return DEFAULTS;
  }

  /**
   * The lock passes on this long after its holder has died. A pool's lock takes 2 seconds to 5
   * minutes.
   */
  public LockOptions withTtl(Duration ttl) {
    return new LockOptions(Time.positive("ttl", ttl), maxWait, holder, raisesFence);
  }

  /**
   * Gives up with {@link LockTimeoutException} after this long, or in an outage 2 seconds later.
   * Zero tries once, with the client's timeout.
   */
  public LockOptions withMaxWait(Duration maxWait) {
    return new LockOptions(ttl, Time.millis(maxWait), holder, raisesFence);
  }

  /**
   * The name that others see; by default the host and the process id. A campaign shows its value
   * instead.
   */
  public LockOptions withHolder(String holder) {
    return new LockOptions(ttl, maxWait, requireNonNull(holder, "holder"), raisesFence);
  }

  /**
   * Spares a pool's lock the write to every partition that shuts earlier holders out, if it guards
   * no records.
   */
  public LockOptions withoutRaisingFence() {
    return new LockOptions(ttl, maxWait, holder, false);
  }

  String holder() {
    return holder == null ? ProcessName.VALUE : holder;
  }
}
