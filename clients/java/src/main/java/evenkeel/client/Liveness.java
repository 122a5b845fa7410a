package evenkeel.client;

import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * Finds out that a gateway's machine has fallen silent, long before an attempt times out. A late
 * response proves nothing: the call may wait for a leader, and the gateway may be distant or
 * overloaded. A gateway is silent only if it also leaves a health check unanswered, while a new
 * connection leads to one that serves.
 */
final class Liveness {
  /** Each of the three steps of a probe takes this long, plus the connection's response time. */
  private static final long STEP_MILLIS_MIN = 200;

  /** The response time of a connection that has had no response. */
  private static final long FIRST_RESPONSE_MILLIS = 100;

  private final Loop loop;
  private final Connection connection;

  /** Oldest first. Each leaves as it ends, because it holds its call's request and response. */
  private final Set<Attempt<?>> waiting = new LinkedHashSet<>();

  /** Silence counts from here. It is in the future while a large request may be on its way. */
  private long heardAt;

  private long step = STEP_MILLIS_MIN + FIRST_RESPONSE_MILLIS;
  private boolean isTicking;
  private boolean isChecking;

  Liveness(Loop loop, Connection connection) {
    this.loop = loop;
    this.connection = connection;
  }

  void heard(long at) {
    heardAt = Math.max(heardAt, at);
  }

  void succeededAfter(long millis) {
    step = STEP_MILLIS_MIN + millis;
  }

  /**
   * Ends the attempt as one that has timed out if the gateway falls silent. Before that, {@code
   * adopt} gets the connection from {@code dialNext} that has shown it.
   */
  void watch(Attempt<?> attempt, Supplier<Connection> dialNext, Consumer<Connection> adopt) {
    if (!isTicking) {
      isTicking = true;
      loop.schedule(STEP_MILLIS_MIN, () -> tick(dialNext, adopt));
    }
    waiting.add(attempt);
    attempt.onEnd(() -> waiting.remove(attempt));
  }

  private void tick(Supplier<Connection> dialNext, Consumer<Connection> adopt) {
    if (waiting.isEmpty() || loop.isClosed()) {
      isTicking = false;
      return;
    }
    Attempt<?> oldest = waiting.iterator().next();
    long silentSince = Math.max(heardAt, oldest.began);
    long left = silentSince + step - Time.now();
    if (left <= 0 && !isChecking) {
      isChecking = true;
      connection.check(
          anyResult -> {
            isChecking = false;
            heard(Time.now());
          });
      long since = heardAt;
      loop.schedule(step, () -> compare(since, dialNext, adopt));
    }
    long pause = left > 0 ? Math.min(left, STEP_MILLIS_MIN) : STEP_MILLIS_MIN;
    loop.schedule(pause, () -> tick(dialNext, adopt));
  }

  private void compare(long since, Supplier<Connection> dialNext, Consumer<Connection> adopt) {
    if (heardAt != since || loop.isClosed()) {
      return;
    }
    Connection other = dialNext.get();
    // After a stall of this process or of its network, both gateways respond at about the same
    // time. So one more step follows.
    other.check(health -> loop.schedule(step, () -> decide(since, other, health, adopt)));
  }

  private void decide(long since, Connection other, int health, Consumer<Connection> adopt) {
    boolean isStillSilent = heardAt == since;
    if (health == Search.SERVING && isStillSilent && !loop.isClosed()) {
      adopt.accept(other);
      List.copyOf(waiting).forEach(Attempt::timeOut);
    } else {
      other.channel.shutdownNow();
    }
  }
}
