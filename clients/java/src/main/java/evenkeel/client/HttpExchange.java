package evenkeel.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import io.grpc.Status;
import io.netty.bootstrap.Bootstrap;
import io.netty.buffer.Unpooled;
import io.netty.channel.Channel;
import io.netty.channel.ChannelFuture;
import io.netty.channel.ChannelHandlerContext;
import io.netty.channel.SimpleChannelInboundHandler;
import io.netty.channel.socket.nio.NioSocketChannel;
import io.netty.handler.codec.http.DefaultFullHttpRequest;
import io.netty.handler.codec.http.FullHttpResponse;
import io.netty.handler.codec.http.HttpClientCodec;
import io.netty.handler.codec.http.HttpMethod;
import io.netty.handler.codec.http.HttpObjectAggregator;
import io.netty.handler.codec.http.HttpVersion;
import io.netty.handler.ssl.SslHandler;
import java.net.InetSocketAddress;
import java.util.Iterator;
import java.util.Map;
import org.jspecify.annotations.Nullable;

/** One attempt at the HTTP API. It runs on the loop, so it needs no threads of its own. */
final class HttpExchange extends SimpleChannelInboundHandler<FullHttpResponse> {
  /** Requests have JSON bodies, and responses too. */
  record Request(HttpMethod method, String path, String body, Map<String, String> headers) {}

  private static final int RESPONSE_BYTES_MAX = 16 << 20;

  private final Loop loop;
  private final Request request;
  private final Attempt<JsonObject> attempt;
  private final Loop.Timer timer;
  private @Nullable Channel channel;

  private HttpExchange(Loop loop, Request request, Attempt<JsonObject> attempt) {
    this.loop = loop;
    this.request = request;
    this.attempt = attempt;
    timer = loop.schedule(attempt.left(), () -> fail(Failure.SILENCE));
  }

  static void send(Loop loop, Request request, Attempt<JsonObject> attempt) {
    var exchange = new HttpExchange(loop, request, attempt);
    attempt.abort = exchange::close;
    Futures.on(
        loop.offload(attempt.address()::resolve),
        found -> exchange.connect(found.iterator()),
        error -> exchange.fail(Failure.broken("cannot resolve: " + error.getCause())));
  }

  private void connect(Iterator<InetSocketAddress> addresses) {
    if (attempt.isOver()) {
      return;
    }
    ChannelFuture connecting =
        new Bootstrap()
            .group(loop.events)
            .channelFactory(NioSocketChannel::new)
            .handler(new HttpClientCodec())
            .connect(addresses.next());
    channel = connecting.channel();
    var _ =
        connecting.addListener(
            done -> {
              if (done.isSuccess()) {
                secure(connecting.channel());
              } else if (addresses.hasNext()) {
                connect(addresses);
              } else {
                fail(Failure.unconnected(done.cause()));
              }
            });
  }

  private void secure(Channel connected) {
    connected.pipeline().addLast(new HttpObjectAggregator(RESPONSE_BYTES_MAX), this);
    Tls tls = attempt.identity.tls();
    if (tls == null) {
      write(connected);
      return;
    }
    var handler = new SslHandler(tls.engine(attempt.address()));
    connected.pipeline().addFirst(handler);
    var _ =
        handler
            .handshakeFuture()
            .addListener(
                done -> {
                  if (done.isSuccess()) {
                    write(connected);
                  } else {
                    fail(Failure.unconnected(done.cause()));
                  }
                });
  }

  private void write(Channel connected) {
    var body = Unpooled.copiedBuffer(request.body, UTF_8);
    var message =
        new DefaultFullHttpRequest(HttpVersion.HTTP_1_1, request.method, request.path, body);
    message.headers().set("host", attempt.address()).set("content-type", "application/json");
    message.headers().setInt("content-length", body.readableBytes());
    request.headers.forEach(message.headers()::set);
    if (attempt.identity.authorization() != null) {
      message.headers().set("authorization", attempt.identity.authorization());
    }
    attempt.markSent();
    var _ = connected.writeAndFlush(message);
  }

  @Override
  protected void channelRead0(ChannelHandlerContext context, FullHttpResponse response) {
    int status = response.status().code();
    String type = response.headers().get("content-type", "");
    if (!type.startsWith(status < 300 ? "application/json" : "application/problem+json")) {
      fail(
          Failure.broken(
              "HTTP status " + status + " is not from Evenkeel's HTTP API; check its address"));
      return;
    }
    JsonObject body = JsonParser.parseString(response.content().toString(UTF_8)).getAsJsonObject();
    if (status < 300) {
      attempt.succeed(body);
      close();
    } else {
      fail(problem(status, body));
    }
  }

  @Override
  public void exceptionCaught(ChannelHandlerContext context, Throwable cause) {
    fail(Failure.broken(cause.toString()));
  }

  @Override
  public void channelInactive(ChannelHandlerContext context) {
    fail(Failure.broken("the connection was closed"));
  }

  /** Empty if the field is absent or null. */
  static String text(JsonObject object, String field) {
    JsonElement value = object.get(field);
    return value != null && value.isJsonPrimitive() ? value.getAsString() : "";
  }

  private static Failure problem(int status, JsonObject problem) {
    String detail = text(problem, "detail");
    String reason = text(problem, "reason");
    if (status >= 500 && !reason.equals("NO_BROKER")) {
      return Failure.broken(detail);
    }
    Status.Code code =
        switch (status) {
          case 400 -> Status.Code.INVALID_ARGUMENT;
          case 401 -> Status.Code.UNAUTHENTICATED;
          case 403 -> Status.Code.PERMISSION_DENIED;
          case 404 -> Status.Code.NOT_FOUND;
          case 409 -> Status.Code.FAILED_PRECONDITION;
          case 429 -> Status.Code.RESOURCE_EXHAUSTED;
          case 503 -> Status.Code.UNAVAILABLE;
          default -> Status.Code.UNKNOWN;
        };
    return new Failure(
        code, detail, reason.isEmpty() ? code.name() : reason, Map.of(), status == 429 ? 200 : 0);
  }

  private void fail(Failure failure) {
    attempt.fail(failure);
    close();
  }

  private void close() {
    timer.cancel();
    if (channel != null) {
      var _ = channel.close();
    }
  }
}
