package evenkeel.client;

import java.util.Map;

/** Evenkeel refused the call, and nothing was written. A proxy's error is never a refusal. */
public class RefusedException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  private final String reason;
  private final Map<String, String> metadata;

  public RefusedException(String message, String reason, Map<String, String> metadata) {
    super(message);
    this.reason = reason;
    this.metadata = Map.copyOf(metadata);
  }

  /** One of the reasons in the gRPC reference, such as {@code VALUE_TOO_LARGE}. */
  public String reason() {
    return reason;
  }

  /** The reason's details, such as the index of the {@code operation} that has failed. */
  public Map<String, String> metadata() {
    return metadata;
  }
}
