package evenkeel.client;

import evenkeel.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.v3.RecordsOuterClass.StreamedResponses;
import java.util.ArrayList;
import java.util.List;
import java.util.function.Predicate;
import org.jspecify.annotations.Nullable;

/**
 * A queue of gets and writes, which decides which stream takes them. A request is sent again only
 * if its stream has ended, or is silent while another one has messages. It does no I/O and reads no
 * clock. {@code tests/conformance/rules.md} has the rules.
 */
final class Lane {
  /** The I/O that a lane asks for. None of it may call the lane before it returns. */
  interface Effects {
    /** The credentials that a new stream presents. */
    Credentials.Identity identity();

    /** Begins a stream, which reports to {@link Lane#received} and {@link Lane#ended}. */
    void open(RequestStream stream, boolean onNewConnection);

    /** Calls {@link Lane#take} once the stream's flow control allows another message. */
    void wake(RequestStream stream);

    /** Gives later calls to its gateway the connection of a stream that has opened. */
    void adopt(RequestStream stream);

    /** Ends the single calls that wait for the gateway of a stream that is given up. */
    void declareSilent(RequestStream stream);

    void close(RequestStream stream);
  }

  /** How often {@link #tick} is to be called. */
  static final long TICK_MILLIS = 50;

  /**
   * A stream is silent once it has owed a message for this long, plus two round trips. A gateway
   * sends one every 100 ms.
   */
  static final long SILENCE_MILLIS_MIN = 300;

  /**
   * A silent stream is given up this long after another has had a message. After a stall, both have
   * one at about the same time.
   */
  static final long OVERTAKEN_MILLIS_MAX = 200;

  /**
   * Once single calls have had no response for this long, plus a round trip, the stream checks the
   * gateway for them.
   */
  static final long CHECK_AFTER_MILLIS = 100;

  /** A stream without requests is closed once it has been silent for this long. */
  private static final long USELESS_SILENCE_MILLIS_MAX = 5_000;

  /** While streams do not open, the time between two of them doubles up to this. */
  private static final long OPENING_INTERVAL_MILLIS_MAX = 4_000;

  /** The pause between streams that fail stops growing at that of a call with so many failures. */
  private static final int FAILURES_MAX = 4;

  private static final int NOWHERE = -1;

  private final Effects effects;
  private final Rotation rotation;
  private final int offset;
  private final long silenceMax;
  private final RequestQueue queue = new RequestQueue();

  /** All that have not ended, oldest first. */
  private final List<RequestStream> streams = new ArrayList<>();

  /** The only one that takes new requests. */
  private @Nullable RequestStream current;

  private long roundTrip;

  /**
   * The streams in a row that were given up with requests. Each doubles the bound on silence, so
   * that a wrong verdict cannot repeat for ever.
   */
  private int losses;

  /** The gateway after which the next stream goes. If there is none, it goes to the lane's home. */
  private int passed = NOWHERE;

  /** The time until another stream may begin. It shrinks by ticks. */
  private long pause;

  /** The streams that have failed since one has lasted. */
  private int failures;

  /** Why a stream did not open, unless one has opened since. */
  private @Nullable Failure lastFailure;

  private int lastFailedGateway;

  /** Whether an isolated gateway has refused a stream since the last one began. */
  private boolean hasMetIsolation;

  private int singleCalls;

  /** For how long neither the single calls nor a stream have had a response. */
  private long unheard;

  /**
   * @param offset how many gateways have turned its requests away. Its home is so many after the
   *     client's current one.
   * @param silenceMax the client's attempt timeout
   */
  Lane(Effects effects, Rotation rotation, int offset, long silenceMax) {
    this.effects = effects;
    this.rotation = rotation;
    this.offset = offset;
    this.silenceMax = silenceMax;
  }

  /** Whether the last stream was refused by a gateway that serves only stale reads, as calls. */
  boolean isIsolated() {
    return current == null && lastFailure != null && lastFailure.isIsolation();
  }

  void enqueue(Request request, long now) {
    queue.addLast(request);
    if (current != null && !current.identity.equals(effects.identity())) {
      current = null;
    }
    wakeForQueue();
    openIfDue(now);
  }

  /** Forgets a request, and withdraws it if a gateway has it. */
  void abandon(Request request, long now) {
    RequestStream stream = request.stream;
    if (stream == null) {
      queue.remove(request);
    } else if (stream.withdraw(request, now)) {
      effects.wake(stream);
    }
  }

  /** Returns the requests of a stream's next message. What stays in the queue is unsent. */
  List<StreamedRequest> take(RequestStream stream, long now) {
    List<StreamedRequest> message =
        stream.take(queue, stream.equals(current) && !isSilent(stream), now);
    if (current == null
        && streams.indexOf(stream) == 0
        && stream.identity.equals(effects.identity())) {
      stream.addEarlyGets(queue, message, now);
    }
    return message;
  }

  /** Takes a message of a stream. Returns the requests that it has answered. */
  List<Request> received(RequestStream stream, StreamedResponses message, long now) {
    if (!streams.contains(stream)) {
      return List.of();
    }
    for (RequestStream other : streams) {
      if (!other.equals(stream) && awaitsProof(other)) {
        other.overtakenAt = other.silence;
      }
    }
    if (stream.measuresRoundTrip()) {
      roundTrip = now - stream.askedAt();
    }
    stream.claimEarlyGets(queue);
    boolean wasOpen = stream.isOpen;
    List<Request> answered = stream.receive(message, now);
    if (!answered.isEmpty()) {
      losses = 0;
    }
    unheard = 0;
    if (!wasOpen && stream.identity.equals(effects.identity())) {
      makeCurrent(stream, now);
    }
    if (stream.equals(current)) {
      if (passed != NOWHERE && !needsStream(now)) {
        // Those that are still opening are needless, unless they are about to show that their
        // gateway is silent.
        closeAll(other -> !other.isOpen && !other.isOvertaken());
        passed = NOWHERE;
        pause = 0;
      }
      wakeForQueue();
    }
    return answered;
  }

  /** Takes the end of a stream. Returns the requests that fail with it. */
  List<Request> ended(RequestStream stream, Failure failure, long now) {
    if (!streams.contains(stream)) {
      return List.of();
    }
    // A proxy ends streams that are idle, which says nothing against their gateway.
    boolean wasWanted = !isIdle() && (stream.equals(current) || !stream.isOpen);
    // A gateway that ends a stream has first answered all that it has started, unless the client
    // has read nothing. grpc-java passes on its status only after all of its messages.
    stream.giveBack(queue, !failure.isFromEvenkeel() || failure.reason().equals("ANSWERS_UNTAKEN"));
    closeAll(stream::equals);
    hasMetIsolation |= !stream.isOpen && failure.isIsolation();
    List<Request> failed = stream.isOpen || current != null ? List.of() : refused(stream, failure);
    if (wasWanted) {
      if (passed == NOWHERE) {
        passed = stream.gateway;
      }
      pause = 0;
      // A pause spaces the attempts of calls that still wait. A new call should learn of a refusal
      // at once.
      boolean hasEndedCalls = isForAllCalls(failure) && !failed.isEmpty();
      if (++failures > rotation.addresses.size() && !hasEndedCalls) {
        pause = Math.max(Time.backoff(Math.min(failures, FAILURES_MAX)), failure.retryAfter());
      }
    }
    openIfDue(now);
    return failed;
  }

  /** Opens the successor of a stream at once. Behind a proxy, that may lead to another gateway. */
  void replace(RequestStream stream, long now) {
    stream.replaceAt = now;
    openIfDue(now);
  }

  /** From now on, the lane watches for silence on behalf of a single call. */
  void singleCallBegan() {
    singleCalls++;
  }

  void singleCallEnded() {
    singleCalls--;
  }

  void singleCallSucceeded(long took) {
    unheard = 0;
    // On a slow link, the gateway's messages wait behind the next page for about as long.
    roundTrip = took;
  }

  /** Lets one tick pass. Returns whether the lane needs further ones. */
  boolean tick(long now) {
    pause = Math.max(pause - TICK_MILLIS, 0);
    unheard = singleCalls == 0 ? 0 : unheard + TICK_MILLIS;
    for (RequestStream stream : streams) {
      if (stream.owes()) {
        stream.silence += TICK_MILLIS;
      }
    }
    for (RequestStream stream : streams) {
      if (isLost(stream)) {
        effects.declareSilent(stream);
        losses += stream.hasRequests() ? 1 : 0;
      }
    }
    closeAll(stream -> isLost(stream) || (!stream.hasRequests() && isSpent(stream)));
    RequestStream stream = current;
    if (stream != null && !isSilent(stream)) {
      failures = 0;
      // A message on this stream shows that the others are silent by themselves.
      if (!stream.owes() && (needsCheck() || streams.stream().anyMatch(this::awaitsProof))) {
        stream.ask(RequestStream.CHECK_TAG, now);
        effects.wake(stream);
      }
    }
    openIfDue(now);
    boolean isIdle = isIdle();
    if (isIdle) {
      passed = NOWHERE;
    }
    return !isIdle;
  }

  /** The failure of a request whose deadline has passed. */
  Failure whyUnanswered(Request request) {
    if (request.stream != null) {
      return Failure.SILENCE;
    }
    if (current == null && lastFailure != null) {
      return lastFailure;
    }
    if (current == null || isSilent(current)) {
      return Failure.SILENCE;
    }
    return Failure.silence(
        "it was not sent, because earlier calls of this client took all the time");
  }

  /** The gateway that has a request, or else the one that keeps it waiting. */
  int gatewayOf(Request request) {
    if (request.stream != null) {
      return request.stream.gateway;
    }
    return lastFailure != null ? lastFailedGateway : home();
  }

  private int home() {
    return (rotation.current() + offset) % rotation.addresses.size();
  }

  private long silenceBound() {
    return Math.min((SILENCE_MILLIS_MIN + 2 * roundTrip) << Math.min(losses, 4), silenceMax);
  }

  private boolean isSilent(RequestStream stream) {
    return stream.silence >= silenceBound();
  }

  private boolean awaitsProof(RequestStream stream) {
    return isSilent(stream) && !stream.isOvertaken();
  }

  private static boolean isLost(RequestStream stream) {
    return stream.isOvertaken() && stream.silence >= stream.overtakenAt + OVERTAKEN_MILLIS_MAX;
  }

  private boolean isOutdated(RequestStream stream, long now) {
    return now >= stream.replaceAt || stream.home != home();
  }

  /**
   * Whether the lane waits for nothing. Its current stream stays open, so the next request leaves
   * at once.
   */
  private boolean isIdle() {
    return queue.isEmpty()
        && singleCalls == 0
        && pause == 0
        && streams.stream().allMatch(stream -> stream.equals(current) && !stream.owes());
  }

  /** Whether a stream without requests is of no further use. */
  private boolean isSpent(RequestStream stream) {
    if (stream.owes()) {
      // The oldest has the connection on which single calls wait, so it stays until it is
      // overtaken.
      boolean isAwaited = singleCalls > 0 && stream.equals(streams.getFirst());
      return !isAwaited && stream.silence >= silenceBound() + USELESS_SILENCE_MILLIS_MAX;
    }
    return !stream.equals(current);
  }

  private boolean needsCheck() {
    return singleCalls > 0 && unheard >= CHECK_AFTER_MILLIS + roundTrip;
  }

  /** Whether the current stream is outdated, or there is work that it cannot do. */
  private boolean needsStream(long now) {
    if (current != null && !isSilent(current)) {
      return isOutdated(current, now);
    }
    return !queue.isEmpty()
        || needsCheck()
        || streams.stream().anyMatch(stream -> stream.hasRequests() && isSilent(stream));
  }

  /** Begins another stream if one is needed, and those that are opening have had their time. */
  private void openIfDue(long now) {
    if (pause > 0 || !needsStream(now)) {
      return;
    }
    long opening = streams.stream().filter(stream -> !stream.isOpen).count();
    // An isolated gateway shows no progress although it lives. Its connection looks for a better
    // one, at its own pace.
    boolean hasSilent = !hasMetIsolation && streams.stream().anyMatch(this::isSilent);
    hasMetIsolation = false;
    int gateway = home();
    if (passed != NOWHERE) {
      gateway = rotation.after(passed);
    } else if (current != null && isSilent(current)) {
      gateway = rotation.after(current.gateway);
    }
    var stream = new RequestStream(gateway, effects.identity(), now);
    streams.add(stream);
    // Behind a proxy, the usual connection reaches another machine without a handshake. Behind a
    // TCP balancer, only a new one does.
    effects.open(stream, /* onNewConnection= */ hasSilent && opening % 4 == 1);
    passed = gateway;
    // A proxy may send the new stream to the silent machine again.
    long interval = hasSilent ? Math.ceilDiv(silenceBound(), 4) : silenceBound();
    pause = Math.min(interval << Math.min(opening / 2, 6), OPENING_INTERVAL_MILLIS_MAX);
  }

  private void makeCurrent(RequestStream stream, long now) {
    effects.adopt(stream);
    if (offset == 0) {
      rotation.moveTo(stream.gateway);
    }
    stream.home = home();
    stream.replaceAt = now + Rotation.reviewInterval();
    current = stream;
    lastFailure = null;
  }

  /** A stream has not opened, and no other serves. Returns the requests that need not wait. */
  private List<Request> refused(RequestStream stream, Failure failure) {
    // A dead gateway says less than one that has refused.
    if (lastFailure == null || failure.isFromEvenkeel() || !lastFailure.isFromEvenkeel()) {
      lastFailure = failure;
      lastFailedGateway = stream.gateway;
    }
    if (isForAllCalls(failure)) {
      return queue.fail(failure, _ -> true);
    }
    return isIsolated() ? queue.fail(failure, request -> request.isStale) : List.of();
  }

  private static boolean isForAllCalls(Failure failure) {
    return !failure.isTransient() || failure.isAboutTls();
  }

  /** The requests of the streams that it closes go to the front of the queue, in doubt. */
  private void closeAll(Predicate<RequestStream> isDone) {
    for (RequestStream stream : streams.stream().filter(isDone).toList()) {
      streams.remove(stream);
      effects.close(stream);
      stream.giveBack(queue, /* mayBeApplied= */ true);
      if (stream.equals(current)) {
        current = null;
      }
    }
    wakeForQueue();
  }

  private void wakeForQueue() {
    if (current != null && !queue.isEmpty()) {
      effects.wake(current);
    }
  }
}
