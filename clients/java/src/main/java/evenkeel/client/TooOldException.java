package evenkeel.client;

import java.util.Map;

/** The servers are older than this client. Upgrade them first. */
public final class TooOldException extends RefusedException {
  private static final long serialVersionUID = 1;

  public TooOldException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
