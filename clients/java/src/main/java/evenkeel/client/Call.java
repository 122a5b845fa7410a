package evenkeel.client;

import static java.util.Objects.requireNonNull;

import io.grpc.Status;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * Makes attempts until one succeeds, Evenkeel refuses, or the deadline passes. Decides the outcome.
 */
final class Call<T> implements Attempt.Listener<T> {
  /** A large request gets the time that it takes at this rate. */
  static final int BYTES_PER_MILLI_MIN = 512;

  /**
   * A shorter attempt could only replace the last error with a timeout, and put a write in doubt.
   */
  private static final long ATTEMPT_MILLIS_MIN = 50;

  private final Loop loop;
  private final Credentials credentials;
  private final Rotation rotation;
  private final String name;
  private final Consumer<Attempt<T>> sender;
  private final CompletableFuture<T> result = new CompletableFuture<>();

  private long timeout;
  private long attemptTimeout;
  private int bytes;
  private boolean isWrite;
  private boolean isLongPoll;
  private Doubt doubt = new Doubt();

  private long deadline;

  /** The gateway of the first attempt. */
  private int first;

  /** The gateway of the next attempt. */
  private int target;

  private @Nullable Attempt<T> attempt;

  /** The backoff before the next attempt. */
  private Loop.Timer pause = Loop.Timer.NONE;

  private int failures;

  /** The failure that says most about why the call has not succeeded, and where that was. */
  private @Nullable Failure last;

  private @Nullable Address lastAddress;

  /** Where TLS has failed, and why. */
  private Map<Address, String> tlsProblems = Map.of();

  private long silence;
  private boolean wasSent;

  Call(
      Loop loop,
      Credentials credentials,
      Rotation rotation,
      String name,
      Consumer<Attempt<T>> sender) {
    this.loop = loop;
    this.credentials = credentials;
    this.rotation = rotation;
    this.name = name;
    this.sender = sender;
    timeout = loop.timeout;
    attemptTimeout = timeout;
  }

  /** The call's time, in place of the client's timeout. */
  Call<T> within(long millis) {
    timeout = Math.max(millis, 1);
    return this;
  }

  /** The timeout of its first single call. It is at most half of the call's time. */
  Call<T> attemptsOf(long millis) {
    attemptTimeout = millis;
    return this;
  }

  Call<T> carrying(int requestBytes) {
    bytes = requestBytes;
    return this;
  }

  /** Its attempts wait at least this long, even if the gateway seems silent. */
  Call<T> expectingSilence(long millis) {
    silence = millis;
    return this;
  }

  Call<T> longPolling() {
    isLongPoll = true;
    return this;
  }

  Call<T> writing(Doubt shared) {
    isWrite = true;
    doubt = shared;
    return this;
  }

  CompletableFuture<T> start(Caller caller) {
    deadline = Time.now() + timeout;
    attemptTimeout = Math.min(Math.max(attemptTimeout, bytes / BYTES_PER_MILLI_MIN), timeout / 2);
    caller.onCancel(this::cancel);
    send();
    return result;
  }

  /** When the attempt that has succeeded was sent. */
  long sentAt() {
    return requireNonNull(attempt).sentAt;
  }

  /** Whether any attempt may have reached a gateway. */
  boolean wasSent() {
    return wasSent;
  }

  private void send() {
    if (loop.isClosed()) {
      cancel(Loop.closed());
    }
    if (result.isDone()) {
      return;
    }
    if (attempt == null) {
      target = rotation.current();
    }
    // Under load responses are late, and a retry adds to the load. So attempts get longer.
    var next =
        new Attempt<T>(
            rotation.addresses,
            target,
            credentials.current,
            failures,
            /* isBeforeAnyTimeout= */ silence == 0,
            /* timeout= */ Math.max(attemptTimeout, silence),
            deadline,
            this);
    attempt = next;
    try {
      sender.accept(next);
    } catch (RuntimeException e) {
      next.fail(Failure.broken(e.toString()));
    }
  }

  @Override
  public void succeeded(Attempt<T> ended, T response) {
    assert ended.isSent() : "a lease counts from when its request was sent";
    note(ended, true);
    rotation.succeeded(failures == 0 ? ended.gateway : first, ended.gateway, Time.now());
    // A gateway ends a long poll with success even if the cluster has no majority.
    if (!isLongPoll) {
      loop.noteSuccess();
    }
    result.complete(response);
  }

  @Override
  public void failed(Attempt<T> ended, Failure failure) {
    note(ended, !failure.didNothing());
    // The refusal of a whole stream judges no request.
    if (failure.isVerdict() && !ended.isInLane) {
      // A leader that has the request id gives the outcome of an earlier attempt. Other refusals
      // leave that open.
      doubt.since = Time.NEVER;
    }
    if (failure.code() == Status.Code.DEADLINE_EXCEEDED) {
      silence += Math.max(Time.now() - ended.began, 1);
    }
    Futures.on(
        credentials.mayRetry(failure, ended.identity, loop),
        mayRetry -> {
          if (!mayRetry && !doubt.exists()) {
            result.completeExceptionally(failure.refusal());
          } else if (!result.isDone()) {
            retry(failure, ended);
          }
        },
        this::cancel);
  }

  private void retry(Failure failure, Attempt<T> ended) {
    Address address = ended.address();
    if (failures == 0) {
      first = ended.gateway;
    }
    if (!ended.isInLane && rotation.failed(ended.gateway, ended.began, Time.now())) {
      ended.leave.run();
    }
    target = rotation.after(ended.gateway);
    // An attempt that the deadline has cut short says less than the one before.
    if (last == null || !failure.isSilence() || deadline - ended.began >= attemptTimeout) {
      last = failure;
      lastAddress = address;
    }
    if (failure.isAboutTls()) {
      tlsProblems = new HashMap<>(tlsProblems);
      tlsProblems.put(address, failure.message());
      // A client that has worked before may be in the middle of a rotation.
      if (!rotation.hasEverSucceeded() && tlsProblems.keySet().containsAll(rotation.addresses)) {
        giveUp(new UnavailableException("cannot connect to " + address + ": " + failure.message()));
        return;
      }
    }
    boolean isUntried = ++failures < rotation.addresses.size() && !failure.isOverload();
    long delay = isUntried ? 0 : Math.max(Time.backoff(failures), failure.retryAfter());
    if (Time.now() + delay + ATTEMPT_MILLIS_MIN < deadline) {
      pause = loop.schedule(delay, this::send);
    } else {
      giveUp(outOfTime(requireNonNull(last)));
    }
  }

  private EvenkeelException outOfTime(Failure failure) {
    if (failure.isOverload()) {
      return failure.refusal();
    }
    String message =
        name + " failed for " + timeout + " ms, last at " + lastAddress + ": " + failure.message();
    if (!failure.isAboutTls() && !tlsProblems.isEmpty()) {
      var earlier = tlsProblems.entrySet().iterator().next();
      message += "; at " + earlier.getKey() + ": " + earlier.getValue();
    }
    return new UnavailableException(message);
  }

  private void cancel(EvenkeelException cause) {
    if (attempt != null && !attempt.isOver()) {
      attempt.cancel();
      note(attempt, true);
      // Callers that give up before the attempt does would stay with a silent gateway for ever.
      if (!isLongPoll && !attempt.isInLane) {
        rotation.failed(attempt.gateway, attempt.began, Time.now());
      }
    }
    pause.cancel();
    giveUp(cause);
  }

  private void note(Attempt<T> ended, boolean mayHaveApplied) {
    wasSent |= ended.isSent() || ended.lostAt != Time.NEVER;
    if (isWrite) {
      doubt.add(mayHaveApplied ? Math.min(ended.lostAt, ended.sentAt) : ended.lostAt);
    }
  }

  private void giveUp(EvenkeelException certain) {
    if (!result.isDone()) {
      String unknown =
          certain.getMessage()
              + "; the write may have been applied, so read what it would have changed";
      result.completeExceptionally(doubt.exists() ? new OutcomeUnknownException(unknown) : certain);
    }
  }
}
