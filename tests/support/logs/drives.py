"""A drive's signals in each log format."""

import struct

import can

from hetertrain_bench.cost.log_files import START, write_frames

SUFFIXES = (".mf4", ".log", ".asc", ".blf")
DBC = """VERSION ""
BS_:
BU_:
BO_ 1 Drive: 8 X
 SG_ Speed : 0|16@1+ (0.5,0) [0|0] "km/h" X
 SG_ Last : 56|8@1+ (1,0) [0|0] "" X
BO_ 2 Mixed: 12 X
 SG_ Intel : 3|13@1- (0.1,-7) [0|0] "" X
 SG_ Motorola : 21|11@0- (2,1) [0|0] "" X
 SG_ Wide : 27|64@1+ (1,0) [0|0] "" X
 SG_ WideMotorola : 26|64@0- (1,0) [0|0] "" X
 SG_ Real : 32|32@1- (1,0) [0|0] "" X
BO_ 3 Pages: 3 X
 SG_ Page M : 0|8@1+ (1,0) [0|0] "" X
 SG_ Oil m0 : 8|8@1+ (1,0) [0|0] "°C" X
 SG_ Gear m1 : 8|8@1+ (1,0) [0|0] "" X
BO_ 4 Other: 2 X
 SG_ Speed : 0|16@1+ (1,0) [0|0] "rpm" X
BO_ 2364540158 EEC1: 8 X
 SG_ EngineSpeed : 24|16@1+ (0.125,0) [0|8031.875] "rpm" X
BO_ 2348810494 TSC1: 8 X
 SG_ Request : 8|8@1+ (1,0) [0|250] "" X
BA_DEF_ "ProtocolType" STRING ;
BA_ "ProtocolType" "J1939";
VAL_ 3 Gear 0 "Park" 1 "Drive" 255 "SNA" ;
SIG_VALTYPE_ 2 Real : 1;
"""


def frame(seconds, identifier, data, channel=0):
    options = {"channel": channel, "data": bytes(data), "is_fd": len(data) > 8}
    return can.Message(START + seconds, identifier, identifier > 0x7FF, **options)


def drive(count):
    return [frame(n / 10, 1, struct.pack("<H5xB", 2 * n, 0x77)) for n in range(count)]


def unfinalised(path, count):
    """Return a logger's MDF file: its data block comes last, and nothing is counted yet."""
    content = bytearray(write_frames(path, drive(count)).read_bytes())
    data, group = content.index(b"##DT"), content.index(b"##DG")
    records = content[data + 24 : data + struct.unpack_from("<Q", content, data + 8)[0]]
    content[data : data + 4], content[:8], content[60] = bytes(4), b"UnFinMF ", 0b101
    content += bytes(-len(content) % 8)
    struct.pack_into("<Q", content, group + 40, len(content))
    return bytes(content + struct.pack("<4s4xQQ", b"##DT", 24, 0) + records)
