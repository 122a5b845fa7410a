package evenkeel.tests;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.FutureTask;

/** Forwards TCP connections to a cluster's gateway, and injects faults. */
final class Proxy implements AutoCloseable {
  private final ServerSocket server;
  private final Set<Socket> sockets = ConcurrentHashMap.newKeySet();
  private final Set<Socket> silenced = ConcurrentHashMap.newKeySet();
  private volatile boolean dropsResponses;

  Proxy(Cluster cluster) throws IOException {
    this(cluster, InetAddress.getLoopbackAddress(), 0);
  }

  Proxy(Cluster cluster, InetAddress host, int port) throws IOException {
    server = new ServerSocket(port, 50, host);
    spawn(
        () -> {
          while (true) {
            Socket near = server.accept();
            var far = new Socket(InetAddress.getLoopbackAddress(), cluster.port);
            sockets.addAll(List.of(near, far));
            // An accept that is in progress can still succeed once the proxy is closed.
            if (server.isClosed()) {
              disconnect();
            }
            spawn(() -> pump(near, far, false));
            spawn(() -> pump(far, near, true));
          }
        });
  }

  int port() {
    return server.getLocalPort();
  }

  String address() {
    return "127.0.0.1:" + port();
  }

  /** The open connections pass nothing more, and stay open. New ones work. */
  void silence() {
    silenced.addAll(sockets);
  }

  /** While this is set, requests still reach the gateway, and connections can be made. */
  void dropResponses(boolean drops) throws IOException {
    dropsResponses = drops;
    if (!drops) {
      disconnect();
    }
  }

  void disconnect() throws IOException {
    for (Socket socket : List.copyOf(sockets)) {
      sockets.remove(socket);
      socket.close();
    }
  }

  @Override
  public void close() throws IOException {
    server.close();
    disconnect();
  }

  private Void pump(Socket from, Socket to, boolean carriesResponses) throws IOException {
    try (from;
        to) {
      to.setTcpNoDelay(true);
      byte[] buffer = new byte[64 << 10];
      // The first bytes are the gateway's settings, without which a client sends no request.
      boolean isFirst = true;
      for (int count; (count = from.getInputStream().read(buffer)) > 0; isFirst = false) {
        if (!silenced.contains(from) && !(carriesResponses && dropsResponses && !isFirst)) {
          to.getOutputStream().write(buffer, 0, count);
        }
      }
    }
    return null;
  }

  /** The work ends with an exception when its socket is closed. */
  private static void spawn(Callable<Void> work) {
    var thread = new Thread(new FutureTask<>(work), "proxy");
    thread.setDaemon(true);
    thread.start();
  }
}
