# The rules of `buf breaking`. No client imports the messages of the log, so those may move between the files of their package.
version: v2
breaking:
  use: [FILE, PACKAGE]
  ignore_only:
    FILE_NO_DELETE: [trainyard/store]
    MESSAGE_NO_DELETE: [trainyard/store]
    ENUM_NO_DELETE: [trainyard/store]
