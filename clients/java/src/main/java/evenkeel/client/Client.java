package evenkeel.client;

import static java.util.Objects.requireNonNull;

import evenkeel.v1.PoolsOuterClass.Fence;
import evenkeel.v2.RecordsOuterClass;
import evenkeel.v2.RecordsOuterClass.DescribeRequest;
import evenkeel.v2.RecordsOuterClass.Keyspace;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;
import org.jspecify.annotations.Nullable;

/**
 * A client of one cluster. Share it between threads, and close it in the end.
 *
 * <pre>{@code
 * try (var client = Client.builder().build()) {
 *   long hits = client.increment("hits", 1);
 * }
 * }</pre>
 */
public final class Client extends Scope implements AutoCloseable {
  private final Gateways gateways;
  private final Supplier<Rotation> apis;

  private Client(Gateways gateways, @Nullable Fence fence, Supplier<Rotation> apis) {
    super(new RecordCalls(gateways, fence));
    this.gateways = gateways;
    this.apis = apis;
  }

  public static Builder builder() {
    return new Builder();
  }

  /**
   * Joins a pool. The member calls the handler as it gains and loses shards, until it is closed.
   */
  public Member join(MemberOptions options, ShardHandler handler) {
    return loop.call(joining(options, handler));
  }

  public CompletableFuture<Member> joinAsync(MemberOptions options, ShardHandler handler) {
    return loop.submit(joining(options, handler));
  }

  /** Who is in a pool, and who owns what. */
  public Pool pool(String name) {
    return loop.call(reading(name));
  }

  public CompletableFuture<Pool> poolAsync(String name) {
    return loop.submit(reading(name));
  }

  /**
   * Follows a pool: its present state, and the one after each change. This call does not wait for
   * the cluster.
   */
  public Feed<Pool> watchPool(String name) {
    return loop.call(Feed.opening(gateways, Source.pools(requireNonNull(name, "name"))));
  }

  /**
   * Waits until it holds the lock that {@code evenkeel lock} takes. Its fence guards records in all
   * partitions. A wait that fails or is interrupted leaves no lock.
   */
  public PoolLock lock(String name) {
    return lock(name, LockOptions.defaults());
  }

  public PoolLock lock(String name, LockOptions options) {
    return loop.call(locking(name, options));
  }

  public CompletableFuture<PoolLock> lockAsync(String name, LockOptions options) {
    return loop.submit(locking(name, options));
  }

  /** Takes the lock if it is free. */
  public Optional<PoolLock> tryLock(String name) {
    return tryLock(name, LockOptions.defaults());
  }

  /** It does not wait for a holder, whatever the options' maximum wait is. */
  public Optional<PoolLock> tryLock(String name, LockOptions options) {
    return ifFree(options, once -> lock(name, once));
  }

  /**
   * Declares a {@link Colocation} for good. No record may have the prefix yet. It needs the role
   * {@code operate}.
   */
  public void colocate(String prefix, int segments) {
    var rule =
        RecordsOuterClass.Colocation.newBuilder().setPrefix(prefix).setSegments(segments).build();
    loop.call(
        caller ->
            gateways
                .call(Methods.COLOCATE, rule)
                .attemptsOf(loop.timeout)
                .writing(new Doubt())
                .start(caller));
  }

  public List<Colocation> colocations() {
    Keyspace keyspace =
        loop.call(
            caller ->
                gateways
                    .call(Methods.DESCRIBE, DescribeRequest.getDefaultInstance())
                    .start(caller));
    return keyspace.getColocationsList().stream()
        .map(rule -> new Colocation(rule.getPrefix(), rule.getSegments()))
        .toList();
  }

  /**
   * Moves the partitions' leaders as the gateway's {@code rebalance.policy} wants, and waits for
   * the report. It needs the role {@code operate}. An interrupt ends only the wait.
   *
   * @throws RefusedException with the reason {@code ACTIVE} while another rebalance runs
   */
  public Rebalance rebalance() {
    return loop.call(rebalancing("{}"));
  }

  public Rebalance rebalance(Rebalance.Policy policy) {
    return loop.call(rebalancing(Rebalancer.body(policy)));
  }

  public CompletableFuture<Rebalance> rebalanceAsync(Rebalance.Policy policy) {
    return loop.submit(rebalancing(Rebalancer.body(policy)));
  }

  /**
   * Leaves its pools, and releases its locks and sessions, for at most the timeout. Then its other
   * calls fail, and its threads end. In a member's callback it does not wait.
   */
  @Override
  public void close() {
    loop.shutDown(gateways::disconnect);
    if (Worker.calling().filter(worker -> worker.loop.equals(loop)).isEmpty()) {
      loop.awaitEnd();
    }
  }

  private Loop.Action<Member> joining(MemberOptions options, ShardHandler handler) {
    requireNonNull(options, "options");
    requireNonNull(handler, "handler");
    return caller -> {
      var worker = new Worker(gateways, options, handler, /* rejoins= */ true);
      return worker.start(loop.timeout, caller).thenApply(joined -> new Member(worker));
    };
  }

  private Loop.Action<Pool> reading(String pool) {
    Source<?, Pool> source = Source.pools(requireNonNull(pool, "name"));
    return caller -> Subscription.first(gateways, source, caller);
  }

  private Loop.Action<PoolLock> locking(String name, LockOptions options) {
    var join =
        MemberOptions.pool(name, 1)
            .withName(options.holder())
            .withTimeout(Duration.ofMillis(options.ttl));
    return new PoolAcquisition(gateways, join, options)::start;
  }

  private Loop.Action<Rebalance> rebalancing(String body) {
    var rebalancer = new Rebalancer(loop, gateways.credentials, apis.get());
    return caller -> rebalancer.run(body, caller);
  }

  /**
   * Each setting defaults to the variable that the CLI reads for it. Files are read again when they
   * change.
   */
  public static final class Builder {
    private static final Pattern FENCE = Pattern.compile("([^/]+)/(\\d{1,9})/(\\d{1,18})");
    private static final Pattern URL = Pattern.compile("(?:(https?)://)?([^/]+)/?");

    private List<String> gateways =
        split(Objects.requireNonNullElse(variable("GATEWAY"), "127.0.0.1"));
    private @Nullable String api = variable("API");
    private @Nullable Path ca = file("CA");
    private @Nullable Path certificate = file("CERT");
    private @Nullable Path key = file("CERT_KEY");
    private @Nullable String serverName = variable("CLI_TLS_SERVER_NAME");
    private boolean usesTls;
    private @Nullable String token;
    private @Nullable Path tokenFile = file("TOKEN_FILE");
    private String fence = Objects.requireNonNullElse(variable("FENCE"), "");
    private long timeout = 15_000;
    private long attemptTimeout = 2_000;

    private Builder() {}

    /**
     * Each is {@code HOST[:PORT]} or such a URL, or several with commas. The default is {@code
     * EVENKEEL_GATEWAY}, or this machine.
     */
    public Builder gateways(String... addresses) {
      return gateways(List.of(addresses));
    }

    public Builder gateways(List<String> addresses) {
      gateways = split(String.join(",", addresses));
      return this;
    }

    /**
     * The HTTP API's URL, for rebalances. The default is {@code EVENKEEL_API}, or port 8080 of each
     * gateway.
     */
    public Builder api(String url) {
      api = requireNonNull(url, "url");
      return this;
    }

    /** Uses TLS even without a CA, and then trusts the JVM's authorities. */
    public Builder tls() {
      usesTls = true;
      return this;
    }

    /** Uses TLS, and trusts the authorities in a PEM file. The default is {@code EVENKEEL_CA}. */
    public Builder ca(Path file) {
      ca = requireNonNull(file, "file");
      return this;
    }

    /**
     * Uses TLS with a client certificate. The key is PKCS#8, PKCS#1 or SEC1 in PEM. The defaults
     * are {@code EVENKEEL_CERT} and {@code EVENKEEL_CERT_KEY}.
     */
    public Builder certificate(Path certificateFile, Path keyFile) {
      certificate = requireNonNull(certificateFile, "certificateFile");
      key = requireNonNull(keyFile, "keyFile");
      return this;
    }

    /**
     * Uses TLS, and expects this name in certificates. The default is {@code
     * EVENKEEL_CLI_TLS_SERVER_NAME}.
     */
    public Builder serverName(String name) {
      serverName = requireNonNull(name, "name");
      return this;
    }

    /** Replaces a token file. */
    public Builder token(String secret) {
      token = requireNonNull(secret, "secret");
      tokenFile = null;
      return this;
    }

    /** Replaces a token. The default is {@code EVENKEEL_TOKEN_FILE}. */
    public Builder tokenFile(Path file) {
      tokenFile = requireNonNull(file, "file");
      token = null;
      return this;
    }

    /**
     * Writes with the fence {@code POOL/SHARD/TOKEN}, or without one if it is empty. The default is
     * {@code EVENKEEL_FENCE}, which {@code evenkeel lock} hands to its job.
     */
    public Builder fence(String text) {
      fence = requireNonNull(text, "text");
      return this;
    }

    /** How long a call tries the gateways in turn; by default 15 seconds. */
    public Builder timeout(Duration duration) {
      timeout = Time.positive("timeout", duration);
      return this;
    }

    /**
     * How long a single call, such as a renewal, awaits its response at first; by default 2
     * seconds. It also bounds the silence after which the client looks for another gateway. A get
     * or a write is not repeated merely because its response is late.
     */
    public Builder attemptTimeout(Duration duration) {
      attemptTimeout = Time.positive("attemptTimeout", duration);
      return this;
    }

    /**
     * Reads the files. The client connects when it is first used.
     *
     * @throws IllegalArgumentException if a setting or a file is unusable
     */
    public Client build() {
      if ((certificate == null) != (key == null)) {
        throw new IllegalArgumentException(
            "EVENKEEL_CERT and EVENKEEL_CERT_KEY go together; set both or neither");
      }
      boolean isSecure = usesTls || ca != null || certificate != null || serverName != null;
      List<Address> grpc =
          gateways.stream().map(text -> address(text, isSecure, 26_500, 26_500)).toList();
      Supplier<Rotation> http = apis(grpc, isSecure);
      Fence parsed = parseFence(fence);
      var tls = new Tls.Sources(ca, certificate, key, serverName);
      var credentials = new Credentials(token, tokenFile, isSecure ? tls : null);
      // Nothing throws from here on, since it would leave a thread behind.
      var loop = new Loop(timeout);
      credentials.watchFiles(loop);
      return new Client(new Gateways(loop, credentials, grpc, attemptTimeout), parsed, http);
    }

    /** An unusable {@code EVENKEEL_API} concerns only a program that rebalances. */
    private Supplier<Rotation> apis(List<Address> grpc, boolean isSecure) {
      try {
        Stream<Address> named =
            api == null
                ? grpc.stream().map(address -> new Address(address.host(), 8080)).distinct()
                : split(api).stream().map(url -> address(url, isSecure, 8080, isSecure ? 443 : 80));
        var rotation = new Rotation(named.toList(), Time.now());
        return () -> rotation;
      } catch (IllegalArgumentException unusable) {
        if (!Objects.equals(api, variable("API"))) {
          throw unusable;
        }
        return () -> {
          throw new IllegalStateException("EVENKEEL_API: " + unusable.getMessage(), unusable);
        };
      }
    }

    private Address address(String text, boolean isSecure, int defaultPort, int portOfUrl) {
      String scheme = isSecure ? "https" : "http";
      Matcher url = URL.matcher(text.strip());
      boolean hasScheme = url.matches() && url.group(1) != null;
      if (hasScheme && !url.group(1).equals(scheme)) {
        throw new IllegalArgumentException(
            "'%s' does not suit a client that %s; write %s://HOST:PORT, or change EVENKEEL_CA"
                .formatted(text, isSecure ? "uses TLS" : "has no CA", scheme));
      }
      Address address =
          Address.parse(url.matches() ? url.group(2) : text, hasScheme ? portOfUrl : defaultPort);
      if (!isSecure && (token != null || tokenFile != null) && !address.isLoopback()) {
        throw new IllegalArgumentException(
            "the token would travel to " + address + " unencrypted; name the CA's file");
      }
      return address;
    }

    private static @Nullable Fence parseFence(String text) {
      Matcher parts = FENCE.matcher(text);
      if (parts.matches()) {
        var fence = Fence.newBuilder().setPool(parts.group(1));
        return fence
            .setShard(Integer.parseInt(parts.group(2)))
            .setToken(Long.parseLong(parts.group(3)))
            .build();
      } else if (text.isEmpty()) {
        return null;
      }
      throw new IllegalArgumentException(
          "'" + text + "' is not a fence; write POOL/SHARD/TOKEN, or unset EVENKEEL_FENCE");
    }

    private static List<String> split(String text) {
      return List.of(text.split(",", -1));
    }

    private static @Nullable String variable(String name) {
      String value = System.getenv("EVENKEEL_" + name);
      return value == null || value.isEmpty() ? null : value;
    }

    private static @Nullable Path file(String name) {
      String value = variable(name);
      return value == null ? null : Path.of(value);
    }
  }
}
