package evenkeel.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.BiFunction;
import java.util.function.Function;

/** What clients, grants and pools' locks can open. All of it writes with their fence. */
public abstract sealed class Scope extends Store permits Client, Grant, PoolLock {
  Scope(RecordCalls records) {
    super(records);
  }

  /**
   * Opens a session. This call does not wait for the cluster.
   *
   * @param ttl its records expire this long after this process has died: 1 second to 365 days
   */
  public final Session session(Duration ttl) {
    long millis = Time.millis(ttl);
    return loop.call(caller -> completedFuture(new Session(loop, new Keeper(records, millis))));
  }

  /**
   * Waits until it holds the lock that is the record {@code key}. There can be any number of these,
   * and waiters get them in no order. A wait that fails or is interrupted leaves no lock.
   */
  public final KeyLock lockKey(String key) {
    return lockKey(key, LockOptions.defaults());
  }

  public final KeyLock lockKey(String key, LockOptions options) {
    return lockKey(Bytes.of(key), options);
  }

  public final KeyLock lockKey(Bytes key, LockOptions options) {
    return loop.call(taking(key, Bytes.of(options.holder()), options, KeyLock::new));
  }

  public final CompletableFuture<KeyLock> lockKeyAsync(Bytes key, LockOptions options) {
    return loop.submit(taking(key, Bytes.of(options.holder()), options, KeyLock::new));
  }

  /** Takes the lock that is the record {@code key} if it is free. */
  public final Optional<KeyLock> tryLockKey(String key) {
    return tryLockKey(key, LockOptions.defaults());
  }

  /** It does not wait for a holder, whatever the options' maximum wait is. */
  public final Optional<KeyLock> tryLockKey(String key, LockOptions options) {
    return tryLockKey(Bytes.of(key), options);
  }

  public final Optional<KeyLock> tryLockKey(Bytes key, LockOptions options) {
    return ifFree(options, once -> lockKey(key, once));
  }

  /**
   * Waits until this process leads an election: it holds that key lock, whose record has {@code
   * value}.
   */
  public final Leadership campaign(String key, String value) {
    return campaign(key, Bytes.of(value), LockOptions.defaults());
  }

  public final Leadership campaign(String key, Bytes value, LockOptions options) {
    return loop.call(taking(Bytes.of(key), value, options, Leadership::new));
  }

  public final CompletableFuture<Leadership> campaignAsync(
      String key, Bytes value, LockOptions options) {
    return loop.submit(taking(Bytes.of(key), value, options, Leadership::new));
  }

  static <L> Optional<L> ifFree(LockOptions options, Function<LockOptions, L> lock) {
    try {
      return Optional.of(lock.apply(options.withMaxWait(Duration.ZERO)));
    } catch (LockTimeoutException held) {
      return Optional.empty();
    }
  }

  private <L> Loop.Action<L> taking(
      Bytes key,
      Bytes value,
      LockOptions options,
      BiFunction<RecordCalls, Keeper.Taken, L> handle) {
    var acquisition = new KeyAcquisition(records, key, requireNonNull(value, "value"), options);
    return caller -> acquisition.start(caller).thenApply(taken -> handle.apply(records, taken));
  }
}
