package evenkeel.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import evenkeel.shaded.com.google.protobuf.Empty;
import evenkeel.shaded.com.google.protobuf.Int32Value;
import evenkeel.shaded.com.google.protobuf.MessageLite;
import evenkeel.shaded.io.grpc.Attributes;
import evenkeel.shaded.io.grpc.Grpc;
import evenkeel.shaded.io.grpc.Metadata;
import evenkeel.shaded.io.grpc.MethodDescriptor;
import evenkeel.shaded.io.grpc.Server;
import evenkeel.shaded.io.grpc.ServerCall;
import evenkeel.shaded.io.grpc.ServerServiceDefinition;
import evenkeel.shaded.io.grpc.ServerTransportFilter;
import evenkeel.shaded.io.grpc.Status;
import evenkeel.shaded.io.grpc.netty.NettyServerBuilder;
import evenkeel.shaded.io.grpc.protobuf.lite.ProtoLiteUtils;
import evenkeel.shaded.v1.RecordsOuterClass.GetRequest;
import evenkeel.shaded.v1.RecordsOuterClass.WriteError;
import evenkeel.shaded.v2.RecordsOuterClass.GetResponse;
import evenkeel.shaded.v3.ElectionsOuterClass.ObserveRequest;
import evenkeel.shaded.v3.ElectionsOuterClass.ObserveResponse;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedRequest;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedRequests;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedResponse;
import evenkeel.shaded.v3.RecordsOuterClass.StreamedResponses;
import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.SocketAddress;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executors;
import java.util.concurrent.ScheduledExecutorService;
import java.util.function.Function;

/**
 * A gateway without records, which shows what a client sends. It holds the response to a key that
 * begins with "held" until {@link #release}. A key that ends with "large" is too large for a
 * stream. Its streams show progress unless they are silenced.
 */
final class FakeGateway implements AutoCloseable {
  /** One attempt at a get. {@code stream} is an index in {@link #streams}, or {@link #CALL}. */
  record Get(String key, SocketAddress connection, int stream) {}

  static final int CALL = -1;

  final List<Stream> streams = new CopyOnWriteArrayList<>();
  final List<SocketAddress> observers = new CopyOnWriteArrayList<>();
  final Set<SocketAddress> connections = ConcurrentHashMap.newKeySet();

  /** While it is true, new streams hold their responses from the start. */
  volatile boolean silencesNewStreams;

  /** While it is true, new streams read no more than their first message. */
  volatile boolean readsOnlyChecks;

  private volatile boolean serves = true;
  private final ScheduledExecutorService progress = Executors.newSingleThreadScheduledExecutor();
  private final List<Get> gets = new ArrayList<>();
  private final List<Runnable> held = new ArrayList<>();
  private final List<Runnable> heartbeats = new ArrayList<>();
  private final Server server;

  FakeGateway() throws IOException {
    this(Integer.MAX_VALUE);
  }

  FakeGateway(int streamsPerConnection) throws IOException {
    server =
        NettyServerBuilder.forAddress(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0))
            .directExecutor()
            .maxConcurrentCallsPerConnection(streamsPerConnection)
            .addTransportFilter(new ConnectionTracker())
            .addService(service(Methods.GET, GetRequest.getDefaultInstance(), this::get))
            .addService(
                service(Methods.CHECK_HEALTH, Int32Value.getDefaultInstance(), this::checkHealth))
            .addService(
                service(Methods.OBSERVE, ObserveRequest.getDefaultInstance(), this::observe))
            .addService(
                service(Methods.STREAM, StreamedRequests.getDefaultInstance(), this::openStream))
            .addService(unknown(Methods.LIST))
            .addService(unknown(Methods.WATCH_POOL))
            .build()
            .start();
    var _ = progress.scheduleWithFixedDelay(this::showProgress, 0, 50, MILLISECONDS);
  }

  String address() {
    return "127.0.0.1:" + server.getPort();
  }

  synchronized List<Get> attempts(String key) {
    return gets.stream().filter(get -> get.key.equals(key)).toList();
  }

  /** While it does not serve, streams, gets and health checks fail. */
  synchronized void setServing(boolean isServing) {
    serves = isServing;
    if (!isServing) {
      streams.forEach(Stream::end);
    }
  }

  /** Sends the responses that are held. */
  synchronized void release() {
    held.forEach(Runnable::run);
    held.clear();
  }

  @Override
  public void close() {
    progress.close();
    server.shutdownNow();
  }

  private synchronized void showProgress() {
    heartbeats.forEach(Runnable::run);
    for (Stream stream : streams) {
      if (!stream.isSilent && !stream.requests.isEmpty()) {
        stream.send(StreamedResponses.getDefaultInstance());
      }
    }
  }

  /** Refuses the method as a gateway does that is older than it. */
  private <T> ServerServiceDefinition unknown(MethodDescriptor<MessageLite, T> method) {
    return service(
        method,
        Empty.getDefaultInstance(),
        call -> {
          call.close(Status.UNIMPLEMENTED, new Metadata());
          return new ServerCall.Listener<>() {};
        });
  }

  private synchronized void respond(boolean isHeld, Runnable response) {
    if (isHeld) {
      held.add(response);
    } else {
      response.run();
    }
  }

  private synchronized void record(String key, ServerCall<?, ?> call, int stream) {
    gets.add(new Get(key, peer(call.getAttributes()), stream));
  }

  private ServerCall.Listener<GetRequest> get(ServerCall<GetRequest, GetResponse> call) {
    return new ServerCall.Listener<>() {
      @Override
      public void onMessage(GetRequest request) {
        String key = request.getKey().toStringUtf8();
        record(key, call, CALL);
        if (!serves) {
          call.close(Status.UNAVAILABLE, new Metadata());
        } else {
          respond(key.startsWith("held"), () -> finish(call, GetResponse.getDefaultInstance()));
        }
      }
    };
  }

  private ServerCall.Listener<Int32Value> checkHealth(ServerCall<Int32Value, Int32Value> call) {
    return new ServerCall.Listener<>() {
      @Override
      public void onHalfClose() {
        if (serves) {
          finish(call, Int32Value.of(Search.SERVING));
        } else {
          call.close(Status.UNAVAILABLE, new Metadata());
        }
      }
    };
  }

  /** Reports that there is no leader, and keeps doing so. */
  private synchronized ServerCall.Listener<ObserveRequest> observe(
      ServerCall<ObserveRequest, ObserveResponse> call) {
    observers.add(peer(call.getAttributes()));
    heartbeats.add(() -> call.sendMessage(ObserveResponse.getDefaultInstance()));
    return new ServerCall.Listener<>() {};
  }

  private synchronized Stream openStream(ServerCall<StreamedRequests, StreamedResponses> call) {
    var stream = new Stream(call, streams.size());
    stream.isSilent = silencesNewStreams;
    streams.add(stream);
    if (!serves) {
      stream.end();
    }
    return stream;
  }

  private static <T> void finish(ServerCall<?, T> call, T response) {
    call.sendMessage(response);
    call.close(Status.OK, new Metadata());
  }

  private static SocketAddress peer(Attributes attributes) {
    return attributes.get(Grpc.TRANSPORT_ATTR_REMOTE_ADDR);
  }

  private <Q extends MessageLite, R> ServerServiceDefinition service(
      MethodDescriptor<MessageLite, R> method,
      Q request,
      Function<ServerCall<Q, R>, ServerCall.Listener<Q>> handler) {
    return ServerServiceDefinition.builder(method.getServiceName())
        .addMethod(
            method.toBuilder(ProtoLiteUtils.marshaller(request), method.getResponseMarshaller())
                .build(),
            (call, headers) -> {
              call.sendHeaders(new Metadata());
              call.request(readsOnlyChecks ? 1 : Integer.MAX_VALUE);
              return handler.apply(call);
            })
        .build();
  }

  /** One request stream. */
  final class Stream extends ServerCall.Listener<StreamedRequests> {
    final List<StreamedRequest> requests = new CopyOnWriteArrayList<>();

    /** While it is true, all responses are held. */
    volatile boolean isSilent;

    volatile boolean isClosed;
    private final ServerCall<StreamedRequests, StreamedResponses> call;
    private final int index;

    Stream(ServerCall<StreamedRequests, StreamedResponses> call, int index) {
      this.call = call;
      this.index = index;
    }

    @Override
    public void onMessage(StreamedRequests message) {
      requests.addAll(message.getRequestsList());
      message.getRequestsList().forEach(this::serve);
    }

    @Override
    public void onCancel() {
      isClosed = true;
    }

    private void end() {
      if (!isClosed) {
        isClosed = true;
        call.close(Status.UNAVAILABLE, new Metadata());
      }
    }

    private void send(StreamedResponses message) {
      if (!isClosed) {
        call.sendMessage(message);
      }
    }

    private void serve(StreamedRequest request) {
      String key = request.getGet().getKey().toStringUtf8();
      var response = StreamedResponse.newBuilder().setTag(request.getTag());
      if (!request.hasGet()) {
        response.setError(WriteError.newBuilder().setCode(Status.Code.INVALID_ARGUMENT.value()));
      } else if (key.endsWith("large")) {
        response.setTooLarge(true);
      } else {
        response.setFound(GetResponse.getDefaultInstance());
      }
      if (request.hasGet()) {
        record(key, call, index);
      }
      var message = StreamedResponses.newBuilder().addResponses(response).build();
      respond(isSilent || key.startsWith("held"), () -> send(message));
    }
  }

  private final class ConnectionTracker extends ServerTransportFilter {
    @Override
    public Attributes transportReady(Attributes attributes) {
      connections.add(peer(attributes));
      return attributes;
    }

    @Override
    public void transportTerminated(Attributes attributes) {
      if (attributes != null) {
        connections.remove(peer(attributes));
      }
    }
  }
}
