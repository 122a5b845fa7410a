package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.MessageLite;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.lang.ref.WeakReference;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/** Reads a source across gateways, one response at a time. A cancelled wait loses nothing. */
final class Subscription<M, T> implements Loop.Resource {
  private record Waiter<T>(Caller caller, CompletableFuture<Optional<T>> item) {}

  private static final long HEARTBEAT_TIMEOUT = 8_000;

  private final Gateways gateways;
  private final Loop loop;
  private final Source<M, T> source;
  private final Deque<Waiter<T>> waiters = new ArrayDeque<>();
  private @Nullable WeakReference<Object> owner;
  private @Nullable Reader reader;

  /** Opens the next stream, or gives up a silent one. */
  private Loop.Timer timer = Loop.Timer.NONE;

  private @Nullable EvenkeelException end;
  private String loggedProblem = "";
  private Failure lastFailure = Failure.SILENCE;

  /** Done once any stream has responded. From then on, a limit is outlasted like an outage. */
  private final CompletableFuture<Void> admitted = new CompletableFuture<>();

  /** How a limit has refused it before that. Failures at other gateways do not replace it. */
  private @Nullable RefusedException refusal;

  private long brokenSince = Time.NEVER;
  private int failures;
  private int silences;

  Subscription(Gateways gateways, Source<M, T> source) {
    this.gateways = gateways;
    this.loop = gateways.loop;
    this.source = source;
  }

  /** Opens a stream only for its first item. */
  static <T> CompletableFuture<T> first(Gateways gateways, Source<?, T> source, Caller caller) {
    var subscription = new Subscription<>(gateways, source);
    subscription.open();
    return subscription
        .poll(gateways.loop.timeout, caller)
        .thenApply(item -> item.orElseThrow(() -> subscription.failure(gateways.loop.timeout)))
        .whenComplete((item, error) -> Loop.release(subscription));
  }

  /**
   * Opens the stream for a handle, and ends it if the application drops that without closing it. It
   * also ends if a limit refuses it, and no gateway admits it within the timeout.
   */
  <H> H openFor(H handle) {
    loop.hold(this);
    owner = new WeakReference<>(handle);
    open();
    return handle;
  }

  void open() {
    reader = new Reader();
    reader.start();
  }

  /** Fails unless a gateway admits the open stream within the timeout. */
  CompletableFuture<Void> awaitAdmission(Caller caller) {
    caller.onCancel(admitted::completeExceptionally);
    loop.onTimeout(
        admitted, loop.timeout, () -> admitted.completeExceptionally(failure(loop.timeout)));
    return admitted;
  }

  CompletableFuture<T> next(Caller caller) {
    return poll(Time.NEVER, caller).thenApply(Optional::orElseThrow);
  }

  CompletableFuture<Optional<T>> poll(long timeout, Caller caller) {
    var waiter = new Waiter<T>(caller, new CompletableFuture<>());
    waiters.add(waiter);
    Futures.after(waiter.item, () -> waiters.remove(waiter));
    caller.onCancel(waiter.item::completeExceptionally);
    deliver();
    if (!waiter.item.isDone() && timeout < Time.NEVER) {
      loop.onTimeout(waiter.item, timeout, () -> waiter.item.complete(Optional.empty()));
    }
    return waiter.item;
  }

  @Override
  public CompletableFuture<Void> release() {
    source.pending.clear();
    endWith(new ClosedException("the stream or its client is closed"));
    return completedFuture(null);
  }

  @Override
  public boolean isAbandoned() {
    return owner != null && owner.get() == null && waiters.isEmpty();
  }

  private void deliver() {
    while (!waiters.isEmpty() && !source.pending.isEmpty()) {
      Waiter<T> waiter = waiters.remove();
      waiter.item.complete(waiter.caller.claim() ? Optional.of(source.take()) : Optional.empty());
    }
    if (end != null) {
      failWaiters(end);
    } else if (!waiters.isEmpty() && Time.now() - brokenSince >= source.resumeTimeout()) {
      brokenSince = Time.now();
      failWaiters(failure(source.resumeTimeout()));
    }
    if (reader != null && source.pending.isEmpty()) {
      reader.demand();
    }
  }

  private void broke(Reader broken, Failure failure) {
    reader = null;
    timer.cancel();
    Futures.on(
        gateways.credentials.mayRetry(failure, broken.identity, loop),
        mayRetry -> {
          if (!mayRetry) {
            endWith(failure.refusal());
          } else if (end == null) {
            gateways.rotation.leave(broken.target);
            resumeLater(failure);
          }
        },
        this::endWith);
  }

  private void resumeLater(Failure failure) {
    if (failure.isAboutTls() || failure.isOverload()) {
      warnOnce(failure);
    }
    if (failure.isOverload() && !admitted.isDone() && refusal == null) {
      refusal = failure.refusal();
      loop.schedule(loop.timeout, this::endIfRefused);
    }
    lastFailure = failure;
    brokenSince = Math.min(brokenSince, Time.now());
    long delay = Math.max(Time.backoff(failures), failure.retryAfter());
    failures++;
    timer = loop.schedule(delay, this::resume);
    deliver();
  }

  private void warnOnce(Failure failure) {
    if (!failure.message().equals(loggedProblem)) {
      loggedProblem = failure.message();
      loop.warn("a stream cannot connect, and keeps trying: " + failure.message(), null);
    }
  }

  /** The request names the last item that was taken, so what is pending would arrive twice. */
  private void resume() {
    if (source.pending.isEmpty()) {
      open();
    } else {
      brokenSince = Time.NEVER;
      timer = loop.schedule(Time.backoff(failures++), this::resume);
    }
  }

  private void endWith(EvenkeelException cause) {
    end = end == null ? cause : end;
    timer.cancel();
    if (reader != null) {
      reader.cancel();
      reader = null;
    }
    loop.drop(this);
    deliver();
    // A gateway that knows the changes to be gone has admitted the stream.
    if (end instanceof PositionNotAvailableException) {
      admitted.complete(null);
    }
    admitted.completeExceptionally(cause);
  }

  private void failWaiters(EvenkeelException cause) {
    List.copyOf(waiters).forEach(waiter -> waiter.item.completeExceptionally(cause));
  }

  /** Mirrors and the waiters for locks have no handle on it, and keep trying. */
  private void endIfRefused() {
    if (refusal != null && owner != null) {
      endWith(refusal);
    }
  }

  private EvenkeelException failure(long millis) {
    if (refusal != null) {
      return refusal;
    }
    // The caller's time may be shorter than the wait for a first response.
    Failure cause = reader != null && reader.mayLackStream() ? reader.lackOfStream() : lastFailure;
    return new UnavailableException(
        source.method.getFullMethodName() + " failed for " + millis + " ms: " + cause.message());
  }

  /** One stream. */
  private final class Reader extends ClientCall.Listener<M> {
    final int target = gateways.rotation.current();
    final Credentials.Identity identity = gateways.credentials.current;
    private final Address address = gateways.rotation.addresses.get(target);
    private final Connection connection = gateways.connectionForWatches(address);
    private final ClientCall<MessageLite, M> call =
        connection.start(source.method, CallOptions.DEFAULT, identity, /* pace= */ null, this);
    private final long began = Time.now();
    private boolean isDemanding;
    private boolean hasResponded;

    void start() {
      call.sendMessage(source.request());
      call.halfClose();
      demand();
    }

    void demand() {
      if (isDemanding) {
        return;
      }
      isDemanding = true;
      call.request(1);
      long since = Time.now();
      long timeout = hasResponded ? HEARTBEAT_TIMEOUT : gateways.attemptTimeout;
      // A large response may need longer on a slow link.
      timer = loop.schedule(timeout << Math.min(silences, 4), () -> giveUpAsSilent(since));
    }

    /** A call beyond a connection's limit of streams waits in gRPC, and gets no error. */
    boolean mayLackStream() {
      return !hasResponded && gateways.openWatches(address) > 0;
    }

    Failure lackOfStream() {
      int others = gateways.openWatches(address);
      return Failure.silence(
          "no response, while this client has "
              + others
              + (others == 1 ? " other watch" : " other watches")
              + " open at "
              + address
              + "; a proxy may limit the streams of a connection, so raise its limit or open"
              + " fewer watches");
    }

    private void giveUpAsSilent(long since) {
      Failure failure = Failure.SILENCE;
      if (mayLackStream()) {
        failure = lackOfStream();
        warnOnce(failure);
      }
      silences++;
      connection.missedSince(since);
      cancel();
      broke(this, failure);
    }

    void cancel() {
      call.cancel("abandoned", null);
    }

    @Override
    public void onMessage(M response) {
      if (equals(reader)) {
        timer.cancel();
        connection.heard();
        // Not sooner: small responses of other partitions may precede the one that was too slow.
        if (Time.now() - began >= HEARTBEAT_TIMEOUT) {
          silences = 0;
        }
        loggedProblem = "";
        isDemanding = false;
        if (!hasResponded) {
          hasResponded = true;
          gateways.watchOpened(address);
        }
        refusal = null;
        failures = 0;
        brokenSince = Time.NEVER;
        source.decode(response);
        deliver();
        admitted.complete(null);
      }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
      if (hasResponded) {
        gateways.watchEnded(address);
      }
      connection.failed(status.getCode());
      if (equals(reader)) {
        broke(this, Failure.of(status, trailers));
      }
    }
  }
}
