package evenkeel.client;

import static java.util.Objects.requireNonNull;

import io.grpc.ChannelCredentials;
import io.grpc.EquivalentAddressGroup;
import io.grpc.LoadBalancerRegistry;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.StatusOr;
import io.grpc.internal.PickFirstLoadBalancerProvider;
import io.grpc.netty.NettyChannelBuilder;
import java.net.URI;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.logging.Level;
import java.util.logging.Logger;
import org.jspecify.annotations.Nullable;

/**
 * Looks a name up for every new connection. Only the JVM caches it, for {@code
 * networkaddress.cache.ttl}.
 */
final class Resolver extends NameResolver {
  private static final String SCHEME = "evenkeel";
  private static final Args.Key<Resolver> OWN = Args.Key.create("resolver");

  /** gRPC would log every failed lookup, on the loop. The call's error has the cause. */
  private static final Logger GRPC_LOG = Logger.getLogger(NameResolver.class.getPackageName());

  // These are the relocated classes, so the application's gRPC sees none of this.
  static {
    if (GRPC_LOG.getLevel() == null) {
      GRPC_LOG.setLevel(Level.SEVERE);
    }
    LoadBalancerRegistry.getDefaultRegistry().register(new PickFirstLoadBalancerProvider());
    NameResolverRegistry.getDefaultRegistry().register(new Provider());
  }

  private final Loop loop;
  private final Address address;
  private volatile @Nullable Listener2 listener;

  private Resolver(Loop loop, Address address) {
    this.loop = loop;
    this.address = address;
  }

  static NettyChannelBuilder channelTo(Address address, ChannelCredentials credentials, Loop loop) {
    return NettyChannelBuilder.forTarget(SCHEME + ":///gateway", credentials)
        .setNameResolverArg(OWN, new Resolver(loop, address));
  }

  @Override
  public String getServiceAuthority() {
    return address.toString();
  }

  @Override
  public void start(Listener2 listener) {
    this.listener = listener;
    refresh();
  }

  @Override
  public void refresh() {
    CompletableFuture<StatusOr<List<EquivalentAddressGroup>>> lookup =
        loop.offload(
            () ->
                StatusOr.fromValue(
                    address.resolve().stream().map(EquivalentAddressGroup::new).toList()));
    Futures.on(
        lookup,
        this::publish,
        error ->
            publish(
                StatusOr.fromStatus(
                    Status.UNAVAILABLE
                        .withDescription("cannot resolve")
                        .withCause(error.getCause()))));
  }

  @Override
  public void shutdown() {
    listener = null;
  }

  private void publish(StatusOr<List<EquivalentAddressGroup>> found) {
    Listener2 current = listener;
    if (current != null) {
      current.onResult(ResolutionResult.newBuilder().setAddressesOrError(found).build());
    }
  }

  private static final class Provider extends NameResolverProvider {
    @Override
    public NameResolver newNameResolver(URI target, Args args) {
      Resolver template = requireNonNull(args.getArg(OWN));
      return new Resolver(template.loop, template.address);
    }

    @Override
    public String getDefaultScheme() {
      return SCHEME;
    }

    @Override
    protected boolean isAvailable() {
      return true;
    }

    @Override
    protected int priority() {
      return 5;
    }
  }
}
