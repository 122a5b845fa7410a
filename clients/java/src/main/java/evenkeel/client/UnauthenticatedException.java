package evenkeel.client;

import java.util.Map;

/** The token or certificate is missing or not valid. */
public final class UnauthenticatedException extends RefusedException {
  private static final long serialVersionUID = 1;

  public UnauthenticatedException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
