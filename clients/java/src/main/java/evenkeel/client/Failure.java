package evenkeel.client;

import com.google.protobuf.InvalidProtocolBufferException;
import evenkeel.rpc.ErrorDetails;
import evenkeel.v1.RecordsOuterClass.WriteError;
import io.grpc.Metadata;
import io.grpc.Status;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.Set;
import org.jspecify.annotations.Nullable;

/**
 * Why an attempt has failed, and what follows from that.
 *
 * @param reason empty unless Evenkeel sent it
 * @param retryAfter 0 unless Evenkeel asked for a retry
 * @param isAboutTls whether the message is a {@link TlsProblem}
 */
record Failure(
    Status.Code code,
    String message,
    String reason,
    Map<String, String> metadata,
    long retryAfter,
    boolean isAboutTls) {
  private static final Metadata.Key<byte[]> DETAILS =
      Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);
  private static final Set<Status.Code> TRANSIENT =
      Set.of(
          Status.Code.UNAVAILABLE,
          Status.Code.DEADLINE_EXCEEDED,
          Status.Code.ABORTED,
          Status.Code.CANCELLED);

  static final Failure SILENCE = silence("no response");

  Failure(
      Status.Code code,
      String message,
      String reason,
      Map<String, String> metadata,
      long retryAfter) {
    this(code, message, reason, metadata, retryAfter, false);
  }

  static Failure silence(String message) {
    return new Failure(Status.Code.DEADLINE_EXCEEDED, message, "", Map.of(), 0);
  }

  static Failure broken(String message) {
    return new Failure(Status.Code.UNAVAILABLE, message, "", Map.of(), 0);
  }

  /** The connection could not be made. */
  static Failure unconnected(Throwable cause) {
    return TlsProblem.of(cause).map(Failure::ofTls).orElseGet(() -> broken(cause.toString()));
  }

  private static Failure ofTls(String problem) {
    return new Failure(Status.Code.UNAVAILABLE, problem, "", Map.of(), 0, true);
  }

  static Failure of(WriteError error) {
    long retryAfter = error.hasRetryAfterMs() ? Math.max(error.getRetryAfterMs(), 1) : 0;
    Status.Code code = Status.fromCodeValue(error.getCode()).getCode();
    return new Failure(
        code, error.getMessage(), error.getReason(), error.getMetadataMap(), retryAfter);
  }

  static Failure of(Status status, Metadata trailers) {
    if (status.isOk()) {
      return broken("the gateway ended the call without a response");
    }
    Optional<String> problem = TlsProblem.of(status.getCause());
    if (problem.isPresent()) {
      return ofTls(problem.get());
    }
    String message = Objects.requireNonNullElse(status.getDescription(), "");
    Failure failure = withDetails(status.getCode(), message, trailers.get(DETAILS));
    // gRPC gives a proxy's HTTP 404 the same code, but with a message.
    if (failure.reason.equals("UNKNOWN_METHOD")
        || (failure.reason.isEmpty()
            && failure.code == Status.Code.UNIMPLEMENTED
            && message.isEmpty())) {
      String tooOld = "the gateway is older than this client; upgrade the servers first";
      return new Failure(Status.Code.UNIMPLEMENTED, tooOld, "CLUSTER_VERSION_TOO_LOW", Map.of(), 0);
    }
    if (!failure.reason.isEmpty()) {
      return failure;
    }
    String described =
        failure.code + " " + message + (status.getCause() == null ? "" : ": " + status.getCause());
    return new Failure(failure.code, described, "", Map.of(), 0);
  }

  private static Failure withDetails(Status.Code code, String message, byte @Nullable [] details) {
    var info = ErrorDetails.ErrorInfo.getDefaultInstance();
    long retryAfter = 0;
    try {
      for (var detail :
          ErrorDetails.Status.parseFrom(details == null ? new byte[0] : details).getDetailsList()) {
        if (detail.getTypeUrl().endsWith("/google.rpc.ErrorInfo")) {
          var found = ErrorDetails.ErrorInfo.parseFrom(detail.getValue());
          info = found.getDomain().equals("evenkeel") ? found : info;
        } else if (detail.getTypeUrl().endsWith("/google.rpc.RetryInfo")) {
          var delay = ErrorDetails.RetryInfo.parseFrom(detail.getValue()).getRetryDelay();
          retryAfter =
              Math.max(
                  Time.millis(Duration.ofSeconds(delay.getSeconds()))
                      + delay.getNanos() / 1_000_000,
                  1);
        }
      }
    } catch (InvalidProtocolBufferException notEvenkeels) {
      return new Failure(code, message, "", Map.of(), 0);
    }
    return new Failure(code, message, info.getReason(), info.getMetadataMap(), retryAfter);
  }

  /** Whether Evenkeel has responded, rather than a proxy or the connection. */
  boolean isFromEvenkeel() {
    return !reason.isEmpty();
  }

  /** Whether the time has run out without a response. */
  boolean isSilence() {
    return !isFromEvenkeel() && code == Status.Code.DEADLINE_EXCEEDED;
  }

  /** Of a stream, whether its gateway is cut off from the cluster. */
  boolean isIsolation() {
    return reason.equals("NO_LEADER");
  }

  boolean isTransient() {
    return reason.isEmpty()
        || retryAfter > 0
        || TRANSIENT.contains(code)
        || reason.equals("SLOW_WATCHER");
  }

  boolean isOverload() {
    return code == Status.Code.RESOURCE_EXHAUSTED && !reason.isEmpty();
  }

  /** Whether the request itself was judged, so that every attempt had the same result. */
  boolean isVerdict() {
    return !reason.isEmpty()
        && (code == Status.Code.FAILED_PRECONDITION || code == Status.Code.INVALID_ARGUMENT);
  }

  /** Whether the attempt certainly wrote nothing, although it was sent. */
  boolean didNothing() {
    return !reason.isEmpty()
        && !reason.equals("OUTCOME_UNKNOWN")
        && !reason.equals("BROKER_MISBEHAVED");
  }

  RefusedException refusal() {
    return switch (reason) {
      case "PRECONDITION_FAILED" -> new PreconditionFailedException(message, reason, metadata);
      case "FENCED" -> new FencedException(message, reason, metadata);
      case "POSITION_NOT_AVAILABLE" -> new PositionNotAvailableException(message, reason, metadata);
      case "CLUSTER_VERSION_TOO_LOW" -> new TooOldException(message, reason, metadata);
      default ->
          switch (code) {
            case INVALID_ARGUMENT, OUT_OF_RANGE ->
                new InvalidArgumentException(message, reason, metadata);
            case UNAUTHENTICATED -> new UnauthenticatedException(message, reason, metadata);
            case PERMISSION_DENIED -> new PermissionDeniedException(message, reason, metadata);
            case NOT_FOUND -> new NotFoundException(message, reason, metadata);
            case RESOURCE_EXHAUSTED -> new OverloadedException(message, reason, metadata);
            default -> new RefusedException(message, reason, metadata);
          };
    };
  }
}
