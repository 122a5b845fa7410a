package evenkeel.client;

import io.grpc.ManagedChannel;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/** Keeps one connection for each route. One that was replaced stays until its last call ends. */
final class Connections {
  /** What a connection carries. A proxy may limit its streams, so these do not share one. */
  enum Purpose {
    CALLS,
    LARGE_WRITES,
    WATCHES,

    /** Only once the client has been busy. */
    RENEWALS
  }

  /** One of the connections to a gateway. */
  record Route(Address address, Purpose purpose) {}

  final Loop loop;
  final Credentials credentials;
  private final Map<Route, Connection> current = new HashMap<>();

  /** All that are open, also those that were replaced and still finish their calls. */
  private final Set<ManagedChannel> channels = new HashSet<>();

  Connections(Loop loop, Credentials credentials) {
    this.loop = loop;
    this.credentials = credentials;
  }

  Connection get(Route route) {
    Connection connection = current.get(route);
    Connection better = connection == null ? null : connection.search.takeFound();
    if (better != null) {
      connection = use(route, track(better));
    }
    if (connection == null || !connection.serves(credentials.current)) {
      return use(route, dial(route));
    }
    // After an outage TCP may wait long before it sends again. The shared stream looks after the
    // connection that it uses.
    boolean isStuck = route.purpose != Purpose.CALLS && connection.hasTimedOut();
    return isStuck ? use(route, dial(route)) : connection;
  }

  /** A new connection. The caller must close it, or pass it to {@link #use}. */
  Connection dial(Route route) {
    return track(new Connection(loop, route.address, credentials.current.tls()));
  }

  /** Gives this connection to the route's later calls. */
  Connection use(Route route, Connection connection) {
    Connection old = current.put(route, connection);
    if (old != null) {
      old.close();
    }
    return connection;
  }

  /**
   * Ends the single calls that wait on a connection, and replaces it. The others to its address
   * probably lead to the same machine, and would take long to find that out.
   */
  void declareSilent(Route route, Connection connection) {
    current.remove(route, connection);
    connection.closeAsSilent();
    for (Purpose purpose : List.of(Purpose.WATCHES, Purpose.RENEWALS)) {
      Connection other = current.remove(new Route(route.address, purpose));
      if (other != null) {
        other.closeAsSilent();
      }
    }
  }

  void disconnect() {
    current.values().forEach(connection -> connection.search.dropCandidate());
    channels.forEach(ManagedChannel::shutdownNow);
  }

  private Connection track(Connection connection) {
    channels.removeIf(ManagedChannel::isTerminated);
    channels.add(connection.channel);
    return connection;
  }
}
