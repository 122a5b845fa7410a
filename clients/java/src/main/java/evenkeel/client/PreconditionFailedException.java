package evenkeel.client;

import java.util.Map;

/** The condition of an operation does not hold. */
public final class PreconditionFailedException extends RefusedException {
  private static final long serialVersionUID = 1;

  public PreconditionFailedException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
