package evenkeel.client;

import java.util.Map;

/** The call needs a newer gateway, or a higher cluster version. */
public final class TooOldException extends RefusedException {
  private static final long serialVersionUID = 1;

  public TooOldException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
