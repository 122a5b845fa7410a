package evenkeel.client;

import java.util.Map;

/** The changes after a cursor are no longer kept, or it belongs to another cluster. List again. */
public final class PositionNotAvailableException extends RefusedException {
  private static final long serialVersionUID = 1;

  public PositionNotAvailableException(
      String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
