package evenkeel.client;

import static java.util.Objects.requireNonNull;

import com.google.protobuf.MessageLite;
import evenkeel.client.Connections.Purpose;
import evenkeel.v3.RecordsOuterClass.StreamedResponse;
import io.grpc.MethodDescriptor;
import java.util.function.Consumer;
import java.util.function.Supplier;

/**
 * Sends the attempts of one get or write, on a shared stream if they can go there. That costs
 * client and gateway far less than a call for each.
 */
final class StreamedCall<T> implements Consumer<Attempt<T>> {
  private final Gateways gateways;
  private final MethodDescriptor<MessageLite, T> method;
  private final Supplier<MessageLite> identified;
  private final MessageLite single;

  /** Whether its response has proved too large for a stream. */
  private boolean isTooLarge;

  /** The method and the request are those of the single call, apart from a write's id. */
  StreamedCall(
      Gateways gateways,
      MethodDescriptor<MessageLite, T> method,
      MessageLite single,
      Supplier<MessageLite> identified) {
    this.gateways = gateways;
    this.method = method;
    this.identified = identified;
    this.single = single;
  }

  @Override
  public void accept(Attempt<T> attempt) {
    if (isTooLarge) {
      sendAsCall(attempt);
      return;
    }
    int bytes = single.getSerializedSize();
    Purpose purpose = bytes > Gateways.SMALL_BYTES_MAX ? Purpose.LARGE_WRITES : Purpose.CALLS;
    SharedStream shared = gateways.sharedStream(attempt.offset, purpose);
    Lane lane = shared.lane;
    long now = attempt.began;
    var request =
        new Request(
            single, identified, bytes + RequestStream.ENVELOPE_BYTES, now, attempt.callDeadline);
    // Even a stale get that goes as a call makes the lane try another stream.
    shared.enqueue(request, now);
    if (request.isStale && lane.isIsolated()) {
      lane.abandon(request, now);
      sendAsCall(attempt);
      return;
    }
    attempt.isInLane = true;
    Loop.Timer deadline =
        gateways.loop.scheduleDeadline(
            attempt.callDeadline - now,
            () -> {
              // It may have got its response since the deadline.
              if (attempt.isInLane && !attempt.isOver()) {
                attempt.abort.run();
                attempt.fail(lane.whyUnanswered(request));
              }
            });
    attempt.abort =
        () -> {
          deadline.cancel();
          noteWay(lane, request, attempt);
          lane.abandon(request, Time.now());
        };
    request.onDone =
        () -> {
          deadline.cancel();
          if (!attempt.isOver()) {
            done(lane, request, attempt);
          }
        };
  }

  private static void noteWay(Lane lane, Request request, Attempt<?> attempt) {
    attempt.gateway = lane.gatewayOf(request);
    attempt.sentAt = request.sentAt;
    attempt.lostAt = request.lostAt;
  }

  private void done(Lane lane, Request request, Attempt<T> attempt) {
    if (request.failure != null && request.failure.isIsolation()) {
      sendAsCall(attempt);
      return;
    }
    noteWay(lane, request, attempt);
    if (request.failure != null) {
      attempt.fail(request.failure);
      return;
    }
    attempt.isInLane = false;
    StreamedResponse response = requireNonNull(request.response);
    boolean isGet = method.equals(Methods.GET);
    if (isGet ? response.hasFound() : response.hasWritten()) {
      attempt.succeed(asResult(isGet ? response.getFound() : response.getWritten()));
    } else if (response.getTooLarge()) {
      isTooLarge = true;
      sendAsCall(attempt);
    } else {
      RequestStream stream = requireNonNull(request.stream);
      attempt.leave = () -> lane.replace(stream, Time.now());
      // A response that this client does not understand leaves a write in doubt.
      attempt.fail(Failure.of(response.getError()));
    }
  }

  @SuppressWarnings("unchecked") // The stream responds with the messages of the single calls.
  private T asResult(MessageLite response) {
    return (T) response;
  }

  private void sendAsCall(Attempt<T> attempt) {
    attempt.isInLane = false;
    attempt.began = Time.now();
    try {
      gateways.sendAsCall(method, identified.get(), attempt);
    } catch (RuntimeException e) {
      attempt.fail(Failure.broken(e.toString()));
    }
  }
}
