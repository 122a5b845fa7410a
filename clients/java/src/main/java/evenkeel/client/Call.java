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
final class Call<T> {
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
  private @Nullable Admission admission;

  private long deadline;

  /** The gateway of the first attempt. */
  private int first;

  /** The gateway of the attempt in flight, or of the next one. */
  private int target;

  private @Nullable Attempt<T> attempt;

  /** The backoff before the next attempt, or its wait for admission. */
  private Loop.Timer pause = Loop.Timer.NONE;

  private int failures;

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

  /** How long a silent gateway is awaited at first. It is at most half of the call's time. */
  Call<T> attemptsOf(long millis) {
    attemptTimeout = millis;
    return this;
  }

  Call<T> carrying(int requestBytes) {
    bytes = requestBytes;
    return this;
  }

  /** Its attempts wait at least this long, and do not probe the gateway. */
  Call<T> expectingSilence(long millis) {
    silence = millis;
    return this;
  }

  /** Each of its attempts counts against the client's bound, and may have to wait. */
  Call<T> admittedBy(Admission queue) {
    admission = queue;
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
    if (admission == null) {
      beginAttempt();
    } else {
      pause = admission.enter(deadline, this::beginAttempt, this::giveUp);
    }
  }

  private void beginAttempt() {
    if (attempt == null) {
      first = rotation.current();
      target = first;
    }
    // Under load responses are late, and a retry adds to the load. So attempts get longer.
    long limit = Math.min(Math.max(attemptTimeout, silence), deadline - Time.now());
    var next =
        new Attempt<T>(
            rotation.addresses.get(target),
            credentials.current,
            failures / rotation.addresses.size(),
            /* isBeforeAnyTimeout= */ silence == 0,
            limit,
            this::succeeded,
            this::failed);
    attempt = next;
    try {
      sender.accept(next);
    } catch (RuntimeException e) {
      next.fail(Failure.broken(e.toString()));
    }
  }

  private void leaveAdmission() {
    if (admission != null) {
      admission.end();
    }
  }

  private void succeeded(Attempt<T> ended, T response) {
    assert ended.isSent() : "a lease counts from when its request was sent";
    note(ended, true);
    rotation.succeeded(first, target, Time.now());
    // A gateway ends a long poll with success even if the cluster has no majority.
    if (!isLongPoll) {
      loop.noteSuccess();
    }
    leaveAdmission();
    result.complete(response);
  }

  private void failed(Attempt<T> ended, Failure failure) {
    note(ended, !failure.didNothing());
    if (failure.isVerdict()) {
      // A leader that has the request id gives the outcome of an earlier attempt. Other refusals
      // leave that open.
      doubt.since = Time.NEVER;
    }
    if (failure.code() == Status.Code.DEADLINE_EXCEEDED) {
      silence += Time.now() - ended.began;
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
    // Last, so that the attempts that it admits go to the next gateway.
    leaveAdmission();
  }

  private void retry(Failure failure, Attempt<T> ended) {
    Address address = ended.address;
    rotation.failed(target, ended.began, Time.now());
    target = rotation.after(target);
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
      String message =
          name + " failed for " + timeout + " ms, last at " + address + ": " + failure.message();
      if (!failure.isAboutTls() && !tlsProblems.isEmpty()) {
        var earlier = tlsProblems.entrySet().iterator().next();
        message += "; at " + earlier.getKey() + ": " + earlier.getValue();
      }
      giveUp(failure.isOverload() ? failure.refusal() : new UnavailableException(message));
    }
  }

  private void cancel(EvenkeelException cause) {
    if (attempt != null && !attempt.isOver()) {
      attempt.cancel();
      note(attempt, true);
      // Callers that give up before the attempt does would stay with a silent gateway for ever.
      if (!isLongPoll) {
        rotation.failed(target, attempt.began, Time.now());
      }
      leaveAdmission();
    }
    pause.cancel();
    giveUp(cause);
  }

  private void note(Attempt<T> ended, boolean mayHaveApplied) {
    wasSent |= ended.isSent();
    if (isWrite && ended.isSent() && mayHaveApplied) {
      doubt.add(ended);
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
