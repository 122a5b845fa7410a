package evenkeel.client;

/** The write may or may not have been applied. Only reading the record can tell. */
public final class OutcomeUnknownException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  public OutcomeUnknownException(String message) {
    super(message);
  }
}
