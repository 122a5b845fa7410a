package evenkeel.tests;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import evenkeel.client.Client;
import evenkeel.client.Query;
import evenkeel.client.UnavailableException;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** Real brokers and a gateway on loopback. With TLS, callers need client certificates. */
public final class Cluster implements AutoCloseable {
  static final Duration PATIENCE = Duration.ofMinutes(2);
  private static final String BINARY =
      requireNonNull(System.getenv("EVENKEEL_BINARY"), "set EVENKEEL_BINARY");

  private static Cluster shared;

  final Path folder = Files.createTempDirectory("evenkeel-java-");
  private final List<Socket> reserved = new ArrayList<>();
  private final List<Process> processes = new CopyOnWriteArrayList<>();
  final int port = reservePort();
  private final int apiPort = reservePort();
  private final int monitoringPort = reservePort();
  private final boolean hasTls;

  private Cluster(boolean hasTls) throws IOException {
    this.hasTls = hasTls;
    Runtime.getRuntime().addShutdownHook(new Thread(this::close));
  }

  /** One broker, for the tests that keep to keys of their own. */
  static synchronized Cluster shared() throws Exception {
    shared = shared == null ? start(1, 3, false) : shared;
    return shared;
  }

  /** Returns once every partition serves reads. */
  public static Cluster start(
      int brokers, int partitions, boolean hasTls, String... gatewaySettings) throws Exception {
    var cluster = new Cluster(hasTls);
    if (hasTls) {
      cluster.evenkeel("tls init ca --broker 127.0.0.1 --gateway-host localhost");
    }
    List<Integer> ports = new ArrayList<>();
    while (ports.size() < brokers) {
      ports.add(cluster.reservePort());
    }
    String members =
        IntStream.range(0, brokers)
            .mapToObj(node -> "'" + node + "=127.0.0.1:" + ports.get(node) + "'")
            .collect(Collectors.joining(",", "cluster.brokers = [", "]\n"));
    cluster.launch(
        "gateway",
        0,
        members
            + """
            network.port = %d
            network.api_port = %d
            network.monitoring_port = %d
            """
                .formatted(cluster.port, cluster.apiPort, cluster.monitoringPort)
            + String.join("\n", gatewaySettings));
    for (int node = 0; node < brokers; node++) {
      cluster.launch(
          "broker",
          node,
          members
              + """
              cluster.node_id = %d
              cluster.partitions = %d
              cluster.replication_factor = %d
              data.directory = '%s'
              network.port = %d
              network.monitoring_port = %d
              raft.lease = '4s'
              transfer.probe_timeout = '5s'
              """
                  .formatted(
                      node,
                      partitions,
                      brokers,
                      cluster.folder.resolve("data-" + node),
                      ports.get(node),
                      cluster.reservePort()));
    }
    try (Client client = cluster.client().timeout(Duration.ofSeconds(3)).build()) {
      until(() -> cluster.isReady(client));
    }
    return cluster;
  }

  /** Polls a condition, and fails if it does not come to hold. */
  public static void until(Callable<Boolean> condition) throws Exception {
    long deadline = System.nanoTime() + PATIENCE.toNanos();
    while (!condition.call()) {
      if (System.nanoTime() - deadline > 0) {
        throw new AssertionError("the condition did not hold within " + PATIENCE);
      }
      Thread.sleep(100);
    }
  }

  public String gateway() {
    return "127.0.0.1:" + port;
  }

  public String api() {
    return (hasTls ? "https" : "http") + "://127.0.0.1:" + apiPort;
  }

  String metrics() throws IOException {
    try (InputStream in =
        URI.create("http://127.0.0.1:" + monitoringPort + "/metrics").toURL().openStream()) {
      return new String(in.readAllBytes(), UTF_8);
    }
  }

  public Client.Builder client() {
    Client.Builder builder = Client.builder().gateways(gateway()).api(api()).timeout(PATIENCE);
    return hasTls
        ? builder
            .ca(folder.resolve("ca/ca.crt"))
            .serverName("localhost")
            .certificate(folder.resolve("ca/operator.crt"), folder.resolve("ca/operator.key"))
        : builder;
  }

  public void killBrokers() {
    processes.stream().skip(1).forEach(Process::destroyForcibly);
  }

  /** Runs a command of the CLI in the cluster's folder. Its words have no spaces. */
  void evenkeel(String words) throws Exception {
    run(Stream.concat(Stream.of(BINARY), Stream.of(words.split(" ", -1))).toArray(String[]::new));
  }

  /** Runs a program in the cluster's folder, with the variables of a client of this cluster. */
  void run(String... command) throws Exception {
    ProcessBuilder builder = process(command);
    builder.environment().putAll(Map.of("EVENKEEL_GATEWAY", gateway(), "EVENKEEL_API", api()));
    Process process = builder.start();
    String output = new String(process.getInputStream().readAllBytes(), UTF_8);
    if (process.waitFor() != 0) {
      throw new AssertionError(String.join(" ", command) + " failed: " + output);
    }
  }

  @Override
  public synchronized void close() {
    processes.forEach(process -> process.destroyForcibly().onExit().join());
    try (Stream<Path> files = Files.exists(folder) ? Files.walk(folder) : Stream.empty()) {
      for (Socket socket : reserved) {
        socket.close();
      }
      for (Path file : files.sorted(Comparator.reverseOrder()).toList()) {
        Files.delete(file);
      }
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  private boolean isReady(Client client) throws IOException {
    if (!processes.stream().allMatch(Process::isAlive)) {
      throw new AssertionError("a process has exited: " + Files.readString(folder.resolve("log")));
    }
    try {
      return client.page(Query.all().from("a")).cursor().isPresent();
    } catch (UnavailableException notYet) {
      return false;
    }
  }

  private void launch(String role, int node, String settings) throws IOException {
    String name = role + "-" + node;
    String tls =
        """
        tls.ca_file = 'ca/ca.crt'
        tls.certificate_file = 'ca/%s.crt'
        tls.key_file = 'ca/%s.key'
        auth.client_certificates = true
        """
            .formatted(name, name);
    Path file =
        Files.writeString(
            folder.resolve(name + ".toml"),
            "limits.threads = 1\n" + (hasTls ? tls : "") + settings);
    var log = ProcessBuilder.Redirect.appendTo(folder.resolve("log").toFile());
    processes.add(process(BINARY, role, "--config", file.toString()).redirectOutput(log).start());
  }

  private ProcessBuilder process(String... command) {
    var builder = new ProcessBuilder(command).directory(folder.toFile()).redirectErrorStream(true);
    builder.environment().keySet().removeIf(name -> name.startsWith("EVENKEEL_"));
    builder.environment().put("XDG_CONFIG_HOME", folder.toString());
    return builder;
  }

  /** No other socket gets the port by chance, but a server can listen on it. */
  private int reservePort() throws IOException {
    var holder = new Socket();
    reserved.add(holder);
    holder.setReuseAddress(true);
    holder.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
    return holder.getLocalPort();
  }
}
