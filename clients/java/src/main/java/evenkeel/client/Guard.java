package evenkeel.client;

import io.grpc.Status;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** A key lock, which each batch through it first checks. */
record Guard(Bytes key, Revision revision) {
  /** A gateway names an operation only at the start of a message. What follows may quote keys. */
  private static final Pattern OPERATION =
      Pattern.compile("((?:precondition of )?operation |operations\\[)([1-9]\\d{0,8})");

  List<Operation> protect(List<Operation> operations) {
    Operation check = Operation.check(key).ifRevision(revision);
    return Stream.concat(Stream.of(check), operations.stream().map(this::keepTtl)).toList();
  }

  /** The error of a protected batch, in terms of the caller's operations. */
  static EvenkeelException explain(EvenkeelException error) {
    String message = String.valueOf(error.getMessage());
    Matcher named = OPERATION.matcher(message);
    if (!(error instanceof RefusedException refused)) {
      return error;
    }
    Map<String, String> metadata = new HashMap<>(refused.metadata());
    if ("0".equals(metadata.get("operation"))) {
      return ended();
    } else if (named.lookingAt()) {
      message = named.group(1) + oneLess(named.group(2)) + message.substring(named.end());
    } else if (!metadata.containsKey("operation")) {
      return error;
    }
    metadata.computeIfPresent("operation", (name, index) -> oneLess(index));
    Status.Code code =
        refused instanceof InvalidArgumentException
            ? Status.Code.INVALID_ARGUMENT
            : Status.Code.UNKNOWN;
    return new Failure(code, message, refused.reason(), metadata, 0).refusal();
  }

  static FencedException ended() {
    return new FencedException(
        "the lock has expired or passed on; nothing was written", "FENCED", Map.of());
  }

  private static String oneLess(String index) {
    return String.valueOf(Integer.parseInt(index) - 1);
  }

  private Operation keepTtl(Operation operation) {
    if (!operation.key.equals(key) || !operation.makesRevision()) {
      return operation;
    }
    if (operation.ttl != null
        || (operation.kind != Operation.Kind.PUT && operation.kind != Operation.Kind.UPDATE)) {
      throw new RefusedException(
          "'" + key + "' is the lock itself; put only a value, without a TTL",
          "KEY_LOCKED",
          Map.of());
    }
    return operation.as(Operation.Kind.UPDATE);
  }
}
