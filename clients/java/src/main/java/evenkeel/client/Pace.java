package evenkeel.client;

/** How the gateway is to size a page of a list. */
enum Pace {
  /** A small page, since the link's speed is not known. */
  START("start"),

  /** As much as the last page has shown to get through. */
  CONTINUE("continue"),

  /** One record, which has exceeded the size of its page. */
  LARGE("large");

  /** The value of the header {@code evenkeel-pace}. */
  final String header;

  Pace(String header) {
    this.header = header;
  }
}
