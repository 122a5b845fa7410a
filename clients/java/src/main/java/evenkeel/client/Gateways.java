package evenkeel.client;

import com.google.protobuf.MessageLite;
import evenkeel.v1.RecordsOuterClass.RequestId;
import io.grpc.ManagedChannel;
import io.grpc.MethodDescriptor;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import java.util.function.Supplier;

/** A client's way to the cluster: its connections, and the calls on them. */
final class Gateways {
  /** What a connection carries. A proxy may limit its streams, so these do not share one. */
  private enum Purpose {
    CALLS,
    WATCHES,

    /** Only once the client has been busy. */
    RENEWALS
  }

  /** One of the connections to a gateway. */
  private record Route(Address address, Purpose purpose) {}

  /** The pause between two checks of a silent connection that has no working successor. */
  private static final long RESERVE_CHECK_MILLIS = 1_000;

  /** Attempt timeouts for a large record. By default they are enough for 1 MiB at 1 Mbit/s. */
  private static final int LARGE_RECORD_TIMEOUTS = 6;

  final Loop loop;
  final Credentials credentials;
  final Rotation rotation;
  final long attemptTimeout;

  /** The locks that this client holds: a pool's by its name, and a key lock by its bytes. */
  final Map<Object, Expiry> locks = new HashMap<>();

  private final Admission admission;
  private final Map<Route, Connection> connections = new HashMap<>();

  /** All that are open, also those that were replaced and still finish their calls. */
  private final Set<ManagedChannel> channels = new HashSet<>();

  /**
   * A client id has one write in flight, so there are as many as there have been concurrent writes.
   */
  private final Deque<RequestId> idleIds = new ArrayDeque<>();

  /** For each gateway, how many watches have had a response there and have not ended. */
  private final Map<Address, Integer> openWatches = new HashMap<>();

  /** The attempts of gets and writes, whether on a stream or not. */
  private int requestsInFlight;

  Gateways(Loop loop, Credentials credentials, List<Address> addresses, long attemptTimeout) {
    this.loop = loop;
    this.credentials = credentials;
    this.rotation = new Rotation(addresses, Time.now());
    this.admission = new Admission(loop);
    this.attemptTimeout = attemptTimeout;
  }

  <T> Call<T> call(MethodDescriptor<MessageLite, T> method, MessageLite request) {
    return call(
        method, request, (connection, attempt) -> connection.send(method, request, attempt));
  }

  private <T> Call<T> call(
      MethodDescriptor<MessageLite, T> method,
      MessageLite request,
      BiConsumer<Connection, Attempt<T>> send) {
    Consumer<Attempt<T>> sender =
        attempt -> {
          review(attempt.began);
          Route route = route(method, attempt);
          Connection connection = connection(route);
          connection.holdFor(attempt);
          if (!method.equals(Methods.AWAIT_ASSIGNMENT)) {
            watch(route, connection.liveness, attempt, request.getSerializedSize());
          }
          send.accept(connection, attempt);
        };
    return new Call<>(loop, credentials, rotation, method.getFullMethodName(), sender)
        .attemptsOf(attemptTimeout)
        .carrying(request.getSerializedSize());
  }

  <T> Call<T> list(MethodDescriptor<MessageLite, T> method, MessageLite request, Pace pace) {
    BiConsumer<Connection, Attempt<T>> send =
        (connection, attempt) -> {
          // After a timeout, the last page says nothing about the link any more.
          boolean startsAgain = pace == Pace.CONTINUE && !attempt.isBeforeAnyTimeout;
          attempt.pace = startsAgain ? Pace.START : pace;
          connection.send(method, request, attempt);
        };
    Call<T> call = call(method, request, send).admittedBy(admission).attemptsOf(2 * attemptTimeout);
    if (pace == Pace.LARGE) {
      return call.expectingSilence(LARGE_RECORD_TIMEOUTS * attemptTimeout);
    }
    return call;
  }

  /**
   * A get or a write, which goes on the shared stream if there are many. Each attempt sends what
   * {@code identified} returns: the request, with its id if it is a write.
   */
  <T> Call<T> request(
      MethodDescriptor<MessageLite, T> method,
      MessageLite request,
      Supplier<MessageLite> identified) {
    BiConsumer<Connection, Attempt<T>> send =
        (connection, attempt) -> {
          requestsInFlight++;
          attempt.onEnd(() -> requestsInFlight--);
          connection.sharedStream.send(
              new Request<>(method, identified.get(), attempt), requestsInFlight);
        };
    return call(method, request, send).admittedBy(admission);
  }

  /**
   * If a review is due, looks in the background for an earlier gateway that serves. With one
   * address, it looks for a new connection, which a load balancer may give to another gateway.
   */
  void review(long now) {
    for (int gateway : rotation.review(now)) {
      var route = new Route(rotation.addresses.get(gateway), Purpose.CALLS);
      Connection candidate = dial(route);
      candidate.checkFor(
          credentials.current,
          isAccepted -> {
            if (isAccepted && rotation.returnTo(gateway)) {
              use(route, candidate);
            } else {
              candidate.channel.shutdownNow();
            }
          });
    }
  }

  private void watch(Route route, Liveness liveness, Attempt<?> attempt, int bytes) {
    attempt.timed = liveness::succeededAfter;
    if (bytes > Request.STREAMED_BYTES_MAX) {
      // On a slow link, a health check would wait behind it.
      long uploadedAt = attempt.began + bytes / Call.BYTES_PER_MILLI_MIN;
      liveness.heard(Math.min(uploadedAt, attempt.deadline));
    }
    // Only once, so that a wrong verdict cannot keep a call from succeeding.
    if (attempt.isBeforeAnyTimeout) {
      liveness.watch(attempt, () -> dial(next(route)), other -> leaveSilent(route, other));
    }
  }

  private void leaveSilent(Route route, Connection other) {
    use(next(route), other);
    // It probably leads to the same machine, and a watch would take long to find that out.
    Connection watches = connections.remove(new Route(route.address, Purpose.WATCHES));
    if (watches != null) {
      watches.close();
    }
  }

  private Route next(Route route) {
    int next = rotation.after(rotation.addresses.indexOf(route.address));
    return new Route(rotation.addresses.get(next), route.purpose);
  }

  private Connection dial(Route route) {
    return track(new Connection(loop, route.address, credentials.current.tls()));
  }

  private Connection track(Connection connection) {
    channels.removeIf(ManagedChannel::isTerminated);
    channels.add(connection.channel);
    return connection;
  }

  Connection connectionForWatches(Address address) {
    return connection(new Route(address, Purpose.WATCHES));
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

  private Connection connection(Route route) {
    Connection connection = connections.get(route);
    Connection better = connection == null ? null : connection.search.takeFound();
    if (better != null) {
      connection = use(route, track(better));
    }
    return connection != null && connection.serves(credentials.current)
        ? connection
        : use(route, dial(route));
  }

  private Connection use(Route route, Connection connection) {
    Connection old = connections.put(route, connection);
    if (old != null) {
      if (old.wasHeard()) {
        keepInReserve(route, old, Time.now() + Connection.DEAD_AFTER_MILLIS);
      } else {
        old.close();
      }
    }
    return connection;
  }

  /** Keeps a connection that was replaced until it or a successor responds. */
  private void keepInReserve(Route route, Connection old, long until) {
    Connection successor = connections.get(route);
    if (successor == null || !old.isConnected() || Time.now() >= until) {
      old.close();
      return;
    }
    successor.check(
        health -> {
          if (health == 0) {
            goBackIfItResponds(route, old, until);
          } else {
            old.close();
          }
        });
  }

  private void goBackIfItResponds(Route route, Connection old, long until) {
    old.check(
        health -> {
          if (health == 0) {
            loop.schedule(RESERVE_CHECK_MILLIS, () -> keepInReserve(route, old, until));
            return;
          }
          Connection current = connections.get(route);
          old.heard();
          if (current != null && !current.wasHeard() && old.serves(credentials.current)) {
            use(route, old);
          } else {
            old.close();
          }
        });
  }

  private Route route(MethodDescriptor<MessageLite, ?> method, Attempt<?> attempt) {
    boolean isRenewal = method.equals(Methods.RENEW) || method.equals(Methods.HEARTBEAT);
    // A new connection may be refused, so every other round uses the usual ones.
    boolean goesApart = isRenewal && admission.wasBusy && attempt.round % 2 == 0;
    return new Route(attempt.address, goesApart ? Purpose.RENEWALS : Purpose.CALLS);
  }

  /**
   * The id for one write and all its attempts. A fresh one has a client id that no copy of this
   * process has. It takes the place of an idle one, so that their number does not grow.
   */
  RequestId borrowId(boolean isFresh) {
    RequestId last = idleIds.poll();
    if (last == null || isFresh) {
      return RequestId.newBuilder().setClientId(FreshIds.next()).setSequence(1).build();
    }
    return last.toBuilder().setSequence(last.getSequence() + 1).build();
  }

  /** Its write will not be sent again. */
  void returnId(RequestId id) {
    idleIds.push(id);
  }

  void disconnect() {
    connections.values().forEach(connection -> connection.search.dropCandidate());
    channels.forEach(ManagedChannel::shutdownNow);
  }
}
