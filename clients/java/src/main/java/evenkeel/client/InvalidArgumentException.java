package evenkeel.client;

import java.util.Map;

/** The request is malformed, or exceeds a limit. */
public final class InvalidArgumentException extends RefusedException {
  private static final long serialVersionUID = 1;

  public InvalidArgumentException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
