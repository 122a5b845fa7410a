package evenkeel.client;

/** The base of the client's errors. */
public class EvenkeelException extends RuntimeException {
  private static final long serialVersionUID = 1;

  public EvenkeelException(String message) {
    super(message);
  }

  public EvenkeelException(String message, Throwable cause) {
    super(message, cause);
  }

  /** Whether waiters and leases outlast it. */
  final boolean isTransient() {
    return this instanceof UnavailableException
        || this instanceof OutcomeUnknownException
        || this instanceof OverloadedException;
  }
}
