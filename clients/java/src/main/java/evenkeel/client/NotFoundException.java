package evenkeel.client;

import java.util.Map;

/** There is no such pool or partition. */
public final class NotFoundException extends RefusedException {
  private static final long serialVersionUID = 1;

  public NotFoundException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
