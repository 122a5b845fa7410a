package evenkeel.client;

import java.util.Map;

/** The cluster had no capacity or disk space until the deadline. */
public final class OverloadedException extends RefusedException {
  private static final long serialVersionUID = 1;

  public OverloadedException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
