package evenkeel.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.protobuf.Empty;
import com.google.protobuf.Int32Value;
import com.google.protobuf.MessageLite;
import io.grpc.Attributes;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ClientStreamTracer;
import io.grpc.ConnectivityState;
import io.grpc.ForwardingClientCallListener.SimpleForwardingClientCallListener;
import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.netty.channel.ChannelOption;
import io.netty.channel.socket.nio.NioSocketChannel;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.function.Consumer;
import java.util.function.IntConsumer;
import org.jspecify.annotations.Nullable;

/**
 * A channel to one gateway. It is replaced rather than reconnected, since gRPC would back off for
 * minutes.
 */
final class Connection {
  private static final Metadata.Key<String> AUTHORIZATION = header("authorization");
  private static final Metadata.Key<String> RECONNECTS = header("evenkeel-reconnects");
  private static final Metadata.Key<String> PACE = header("evenkeel-pace");

  /** The header that is "true" in every call of a method. */
  private static final Map<MethodDescriptor<?, ?>, Metadata.Key<String>> FLAGS =
      Map.of(
          Methods.JOIN, header("evenkeel-confirms-offers"),
          Methods.WATCH_POOL, header("evenkeel-progress"),
          Methods.STREAM, header("evenkeel-progress"));

  private static final int MESSAGE_BYTES_MAX = 64 << 20;
  private static final int CONNECT_MILLIS = 2_000;

  /** The shortest interval that grpc-java allows. Watches notice silence sooner by themselves. */
  private static final int PING_SECONDS = 10;

  /** A connection that is silent for this long is closed, even if no other one works. */
  private static final long DEAD_AFTER_MILLIS = 60_000;

  /**
   * How old a channel must be before another is tried in its place, if it has failed or if a call
   * on it has timed out.
   */
  private static final long FAILED_AGE_MIN = 250;

  private static final long TIMED_OUT_AGE_MIN = 5_000;

  final ManagedChannel channel;
  final Search search;
  private final Loop loop;
  private final Address address;
  private final @Nullable Tls tls;
  private final long created = Time.now();

  /** The single calls that end early if a stream finds the gateway silent. */
  private final Set<Attempt<?>> endingIfSilent = new HashSet<>();

  private long lastHeard = -1;
  private boolean hasTimedOut;
  private int callsInFlight;
  private boolean isClosed;

  Connection(Loop loop, Address address, @Nullable Tls tls) {
    this.loop = loop;
    this.address = address;
    this.tls = tls;
    channel =
        Resolver.channelTo(
                address, tls == null ? InsecureChannelCredentials.create() : tls.forGrpc, loop)
            .overrideAuthority((tls == null ? address : tls.expected(address)).toString())
            .eventLoopGroup(loop.events)
            .channelFactory(NioSocketChannel::new)
            .executor(loop::execute)
            .offloadExecutor(loop::execute)
            .withOption(ChannelOption.CONNECT_TIMEOUT_MILLIS, CONNECT_MILLIS)
            .maxInboundMessageSize(MESSAGE_BYTES_MAX)
            .keepAliveTime(PING_SECONDS, SECONDS)
            .keepAliveTimeout(DEAD_AFTER_MILLIS, MILLISECONDS)
            .disableRetry()
            .build();
    search = new Search(loop, this);
  }

  Connection another() {
    return new Connection(loop, address, tls);
  }

  /**
   * Reports the gateway's status in gRPC's health service, or 0 if it does not respond. A proxy may
   * pass only Evenkeel's own services, so a check that is not implemented counts as serving.
   */
  void check(IntConsumer report) {
    ClientCall<MessageLite, Int32Value> call =
        channel.newCall(
            Methods.CHECK_HEALTH,
            CallOptions.DEFAULT.withDeadlineAfter(CONNECT_MILLIS, MILLISECONDS));
    call.start(
        new ClientCall.Listener<>() {
          private int health;

          @Override
          public void onMessage(Int32Value response) {
            health = response.getValue();
          }

          @Override
          public void onClose(Status status, Metadata trailers) {
            report.accept(status.getCode() == Status.Code.UNIMPLEMENTED ? Search.SERVING : health);
          }
        },
        headers());
    call.request(2);
    call.sendMessage(Int32Value.getDefaultInstance());
    call.halfClose();
  }

  /**
   * Reports whether the gateway serves, and does not refuse these credentials. A health check needs
   * none, so this also reads the topology, which any valid ones may.
   */
  void checkFor(Credentials.Identity identity, Consumer<Boolean> report) {
    var listener =
        new ClientCall.Listener<Empty>() {
          @Override
          public void onClose(Status status, Metadata trailers) {
            report.accept(status.getCode() != Status.Code.UNAUTHENTICATED);
          }
        };
    check(
        health -> {
          if (health != Search.SERVING) {
            report.accept(false);
            return;
          }
          CallOptions options = CallOptions.DEFAULT.withDeadlineAfter(CONNECT_MILLIS, MILLISECONDS);
          ClientCall<MessageLite, Empty> call =
              start(Methods.TOPOLOGY, options, identity, null, listener);
          call.request(2);
          call.sendMessage(Empty.getDefaultInstance());
          call.halfClose();
        });
  }

  private static Metadata.Key<String> header(String name) {
    return Metadata.Key.of(name, Metadata.ASCII_STRING_MARSHALLER);
  }

  /** They tell an isolated gateway to leave the connection open. */
  private static Metadata headers() {
    var headers = new Metadata();
    headers.put(RECONNECTS, "true");
    return headers;
  }

  boolean serves(Credentials.Identity identity) {
    long age = Time.now() - created;
    boolean hasFailed = channel.getState(false) == ConnectivityState.TRANSIENT_FAILURE;
    return Objects.equals(tls, identity.tls()) && !(hasFailed && age > FAILED_AGE_MIN);
  }

  /** Whether a call has timed out, and nothing has responded since that began. */
  boolean hasTimedOut() {
    return hasTimedOut && Time.now() - created > TIMED_OUT_AGE_MIN && !search.isIsolated();
  }

  /** A caller with a short timeout of its own sees no other failure than its cancellation. */
  void failed(Status.Code code) {
    switch (code) {
      case UNAVAILABLE, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, CANCELLED -> search.start();
      default -> {}
    }
  }

  /** Ends an attempt, and notes what its failure says about this connection. */
  private void fail(Attempt<?> attempt, Failure failure) {
    failed(failure.code());
    if (failure.isFromEvenkeel()) {
      heard();
    } else if (failure.isSilence()) {
      missedSince(attempt.began);
    }
    attempt.fail(failure);
  }

  /** Ends the attempt as one that has timed out, if {@link #closeAsSilent} comes first. */
  void endIfSilent(Attempt<?> attempt) {
    endingIfSilent.add(attempt);
    attempt.onEnd(() -> endingIfSilent.remove(attempt));
  }

  void closeAsSilent() {
    close();
    // Not at once, because the lane that has found the silence is still in its step.
    loop.execute(() -> List.copyOf(endingIfSilent).forEach(Attempt::timeOut));
  }

  /** Calls in flight and streams finish. */
  void close() {
    isClosed = true;
    search.dropCandidate();
    shutDownIfUnused();
  }

  boolean isClosed() {
    return isClosed || channel.isShutdown();
  }

  private void shutDownIfUnused() {
    if (isClosed && callsInFlight == 0) {
      channel.shutdown();
    }
  }

  void heard() {
    lastHeard = Time.now();
    hasTimedOut = false;
  }

  /**
   * Something that was awaited since this instant has not come. Behind a load balancer, a new
   * connection may help.
   */
  void missedSince(long instant) {
    hasTimedOut = lastHeard < instant;
  }

  /** The listener must report the end of the call to {@link #failed}. */
  <T> ClientCall<MessageLite, T> start(
      MethodDescriptor<MessageLite, T> method,
      CallOptions options,
      Credentials.Identity identity,
      @Nullable Pace pace,
      ClientCall.Listener<T> listener) {
    Metadata headers = headers();
    if (identity.authorization() != null) {
      headers.put(AUTHORIZATION, identity.authorization());
    }
    if (FLAGS.containsKey(method)) {
      headers.put(FLAGS.get(method), "true");
    }
    if (pace != null) {
      headers.put(PACE, pace.header);
    }
    ClientCall<MessageLite, T> call = channel.newCall(method, options);
    call.start(
        new SimpleForwardingClientCallListener<>(listener) {
          @Override
          public void onClose(Status status, Metadata trailers) {
            callsInFlight--;
            super.onClose(status, trailers);
            shutDownIfUnused();
          }
        },
        headers);
    callsInFlight++;
    return call;
  }

  <T> void send(MethodDescriptor<MessageLite, T> method, MessageLite request, Attempt<T> attempt) {
    CallOptions options =
        CallOptions.DEFAULT
            .withDeadlineAfter(attempt.left(), MILLISECONDS)
            .withStreamTracerFactory(new SentTracer(attempt));
    ClientCall<MessageLite, T> call =
        start(
            method,
            options,
            attempt.identity,
            attempt.pace,
            new ClientCall.Listener<T>() {
              private @Nullable T response;

              @Override
              public void onMessage(T message) {
                response = message;
              }

              @Override
              public void onClose(Status status, Metadata trailers) {
                if (status.isOk() && response != null) {
                  heard();
                  attempt.succeed(response);
                } else {
                  fail(attempt, Failure.of(status, trailers));
                }
              }
            });
    attempt.abort = () -> call.cancel("abandoned", null);
    call.request(2);
    call.sendMessage(request);
    call.halfClose();
  }

  /** gRPC creates a stream only on a connection that is established. A status cannot tell that. */
  private static final class SentTracer extends ClientStreamTracer.Factory {
    private final Attempt<?> attempt;

    SentTracer(Attempt<?> attempt) {
      this.attempt = attempt;
    }

    @Override
    public ClientStreamTracer newClientStreamTracer(
        ClientStreamTracer.StreamInfo info, Metadata headers) {
      return new ClientStreamTracer() {
        @Override
        public void streamCreated(Attributes transport, Metadata sent) {
          attempt.markSent();
        }
      };
    }
  }
}
