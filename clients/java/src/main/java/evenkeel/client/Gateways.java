package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.client.Connections.Purpose;
import evenkeel.client.Connections.Route;
import evenkeel.v3.RecordsOuterClass.WriteRequest;
import io.grpc.MethodDescriptor;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** A client's way to the cluster: it decides how each call travels. */
final class Gateways {
  /** Selects a {@link Lane}. */
  private record LaneKey(int offset, Purpose purpose) {}

  /** A larger write has a connection of its own, since other requests would wait for it. */
  static final int SMALL_BYTES_MAX = 64 << 10;

  /**
   * A batch beyond these is a single call. It may exceed the gateway's limits for a message, which
   * would end a stream.
   */
  private static final int STREAMED_BYTES_MAX = 4 << 20;

  private static final int STREAMED_OPERATIONS_MAX = 100_000;

  /** With so many attempts in flight, a renewal could wait too long behind them. */
  private static final int BUSY_ATTEMPTS = 16;

  /** Attempt timeouts for a large record. By default they are enough for 1 MiB at 1 Mbit/s. */
  private static final int LARGE_RECORD_TIMEOUTS = 6;

  final Loop loop;
  final Credentials credentials;
  final Rotation rotation;
  final long attemptTimeout;
  final RequestIds requestIds = new RequestIds();

  /** The locks that this client holds: a pool's by its name, and a key lock by its bytes. */
  final Map<Object, Expiry> locks = new HashMap<>();

  private final Connections connections;
  private final Map<LaneKey, SharedStream> sharedStreams = new HashMap<>();

  /** For each gateway, how many watches have had a response there and have not ended. */
  private final Map<Address, Integer> openWatches = new HashMap<>();

  private int attemptsInFlight;

  /** It stays set, because writes that have timed out may still fill the connection. */
  private boolean wasBusy;

  Gateways(Loop loop, Credentials credentials, List<Address> addresses, long attemptTimeout) {
    this.loop = loop;
    this.credentials = credentials;
    this.rotation = new Rotation(addresses, Time.now());
    this.connections = new Connections(loop, credentials);
    this.attemptTimeout = attemptTimeout;
  }

  <T> Call<T> call(MethodDescriptor<MessageLite, T> method, MessageLite request) {
    return call(method, request, attempt -> sendAsCall(method, request, attempt));
  }

  private <T> Call<T> call(
      MethodDescriptor<MessageLite, T> method, MessageLite request, Consumer<Attempt<T>> send) {
    Consumer<Attempt<T>> sender =
        attempt -> {
          review(attempt.began);
          wasBusy |= ++attemptsInFlight >= BUSY_ATTEMPTS;
          attempt.onEnd(() -> attemptsInFlight--);
          send.accept(attempt);
        };
    return new Call<>(loop, credentials, rotation, method.getFullMethodName(), sender)
        .attemptsOf(attemptTimeout)
        .carrying(request.getSerializedSize());
  }

  <T> Call<T> list(MethodDescriptor<MessageLite, T> method, MessageLite request, Pace pace) {
    Consumer<Attempt<T>> send =
        attempt -> {
          // After a timeout, the last page says nothing about the link any more.
          boolean startsAgain = pace == Pace.CONTINUE && !attempt.isBeforeAnyTimeout;
          attempt.pace = startsAgain ? Pace.START : pace;
          sendAsCall(method, request, attempt);
        };
    Call<T> call = call(method, request, send).attemptsOf(2 * attemptTimeout);
    if (pace == Pace.LARGE) {
      return call.expectingSilence(LARGE_RECORD_TIMEOUTS * attemptTimeout);
    }
    return call;
  }

  /**
   * A get or a write, which goes on a shared stream if it fits there. Each attempt sends what
   * {@code identified} returns: the request, with its id if it is a write.
   */
  <T> Call<T> request(
      MethodDescriptor<MessageLite, T> method,
      MessageLite request,
      Supplier<MessageLite> identified) {
    int operations = request instanceof WriteRequest write ? write.getOperationsCount() : 1;
    if (request.getSerializedSize() > STREAMED_BYTES_MAX || operations > STREAMED_OPERATIONS_MAX) {
      return call(method, identified.get());
    }
    return call(method, request, new StreamedCall<>(this, method, request, identified));
  }

  SharedStream sharedStream(int offset, Purpose purpose) {
    return sharedStreams.computeIfAbsent(
        new LaneKey(offset, purpose),
        _ -> new SharedStream(connections, rotation, offset, purpose, attemptTimeout));
  }

  <T> void sendAsCall(
      MethodDescriptor<MessageLite, T> method, MessageLite request, Attempt<T> attempt) {
    Connection connection = connections.get(route(method, attempt));
    boolean isQuick =
        !method.equals(Methods.AWAIT_ASSIGNMENT) && request.getSerializedSize() <= SMALL_BYTES_MAX;
    // Only once, so that a wrong verdict cannot keep a call from succeeding.
    if (isQuick && attempt.isBeforeAnyTimeout) {
      connection.endIfSilent(attempt);
      sharedStream(0, Purpose.CALLS).watchFor(attempt);
    }
    connection.send(method, request, attempt);
  }

  /**
   * If a review is due, looks in the background for an earlier gateway that serves. With one
   * address, it looks for a new connection, which a load balancer may give to another gateway.
   */
  void review(long now) {
    for (int gateway : rotation.review(now)) {
      var route = new Route(rotation.addresses.get(gateway), Purpose.CALLS);
      Connection candidate = connections.dial(route);
      candidate.checkFor(
          credentials.current,
          isAccepted -> {
            if (isAccepted && rotation.returnTo(gateway)) {
              connections.use(route, candidate);
            } else {
              candidate.channel.shutdownNow();
            }
          });
    }
  }

  Connection connectionForWatches(Address address) {
    return connections.get(new Route(address, Purpose.WATCHES));
  }

  int openWatches(Address address) {
    return openWatches.getOrDefault(address, 0);
  }

  void watchOpened(Address address) {
    openWatches.put(address, openWatches(address) + 1);
  }

  void watchEnded(Address address) {
    openWatches.put(address, openWatches(address) - 1);
  }

  private Route route(MethodDescriptor<MessageLite, ?> method, Attempt<?> attempt) {
    boolean isRenewal = method.equals(Methods.RENEW) || method.equals(Methods.HEARTBEAT);
    // A new connection may be refused, so every other round uses the usual ones.
    boolean goesApart = isRenewal && wasBusy && attempt.round % 2 == 0;
    return new Route(attempt.address(), goesApart ? Purpose.RENEWALS : Purpose.CALLS);
  }

  void disconnect() {
    connections.disconnect();
  }
}
