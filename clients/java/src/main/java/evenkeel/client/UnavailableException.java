package evenkeel.client;

/** No gateway served the call before its deadline. Nothing was written. */
public final class UnavailableException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  public UnavailableException(String message) {
    super(message);
  }
}
